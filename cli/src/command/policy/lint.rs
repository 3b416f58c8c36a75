//! Lints a policy's syntax tree, which also finds mistakes in rules that no past event would have triggered.
//!
//! A finding is an error only if it is a call that always fails and `deny` or `approvals` depends on that call. All
//! other findings are warnings, because the policy may still produce correct results.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_events::site_policy::PolicyReview;
use mintmark_runtime::config::closest_word;
use regorus::unstable::{
    AssignOp, BoolOp, Expr, Literal, Module, Query, Ref, Rule, RuleHead, Span,
};
use serde_json::Value;

use super::input::{InputRef, kind, shape};
use super::rego::{APPROVALS, DENY};
use super::{builtins, glob};

/// The statically known value of an expression.
#[derive(Debug, Clone)]
enum Known {
    Input(InputRef),
    /// A literal. Sets become arrays.
    Constant(Value),
    Data,
    Package,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Error,
    Warning,
    NewerCall,
}

/// The result of visiting the definitions of one rule.
#[derive(Debug, Default)]
struct Visited {
    uses: BTreeSet<String>,
    findings: BTreeSet<(u32, Severity, String)>,
}

#[derive(Debug, Default)]
struct Linter {
    rule_names: Vec<String>,
    /// The policy's own functions, with their number of arguments.
    functions: BTreeMap<String, usize>,
    variables: BTreeMap<String, Known>,
    visited: Visited,
}

pub fn lint(module: &Module) -> PolicyReview {
    let mut linter = Linter::new(module);
    let mut used = linter.bind_globals(module);
    let mut rules = BTreeMap::<String, Visited>::new();
    for rule in &module.policy {
        let name = rule_name(rule);
        linter.visited = rules.remove(&name).unwrap_or_default();
        linter.rule(rule);
        rules.insert(name, std::mem::take(&mut linter.visited));
    }
    let mut pending = Vec::from_iter(used.uses);
    pending.extend([DENY, APPROVALS].map(str::to_owned));
    while let Some(name) = pending.pop() {
        if let Some(rule) = rules.remove(&name) {
            pending.extend(rule.uses);
            used.findings.extend(rule.findings);
        }
    }
    for rule in &module.policy {
        let name = rule_name(rule);
        // `opa test` runs the rules with this prefix.
        if rules.remove(&name).is_some() && !name.starts_with("test_") {
            used.findings
                .insert((rule.span().line, Severity::Warning, unused(&name)));
        }
    }
    let mut review = PolicyReview::default();
    for (line, severity, text) in used.findings {
        let list = match severity {
            Severity::Error => &mut review.errors,
            Severity::Warning => &mut review.warnings,
            Severity::NewerCall => &mut review.newer_calls,
        };
        list.push(format!("line {line}: {text}"));
    }
    review
}

fn unused(name: &str) -> String {
    let hint = match (name, closest_word(name, &[DENY, APPROVALS])) {
        (_, Some(meant)) => format!("did you mean `{meant}`?"),
        ("allow", _) => "a policy cannot allow an action, so write `deny` rules".to_owned(),
        _ => format!("only `{DENY}`, `{APPROVALS}` and the rules that they use are evaluated"),
    };
    format!("the rule `{name}` has no effect; {hint}")
}

/// Returns the name of a function or rule, such as `regex.match`, truncated at the first non-constant segment.
fn dotted_name(expr: &Expr) -> String {
    match expr {
        Expr::RefDot { refr, field, .. } => format!("{}.{}", dotted_name(refr), field.0.text()),
        Expr::RefBrack { refr, index, .. } => match &**index {
            Expr::String { span, .. } => format!("{}.{}", dotted_name(refr), span.text()),
            _ => dotted_name(refr),
        },
        other => other.span().text().to_owned(),
    }
}

fn first_part(name: &str) -> String {
    name.split('.').next().unwrap_or_default().to_owned()
}

fn head_ref(rule: &Rule) -> &Expr {
    match rule {
        Rule::Default { refr, .. }
        | Rule::Spec {
            head:
                RuleHead::Compr { refr, .. } | RuleHead::Set { refr, .. } | RuleHead::Func { refr, .. },
            ..
        } => refr,
    }
}

/// Returns the name by which other rules refer to this one.
pub fn rule_name(rule: &Rule) -> String {
    first_part(&dotted_name(head_ref(rule)))
}

impl Linter {
    fn new(module: &Module) -> Self {
        let mut linter = Self::default();
        for rule in &module.policy {
            linter.rule_names.push(rule_name(rule));
            let arguments = match &**rule {
                Rule::Spec {
                    head: RuleHead::Func { args, .. },
                    ..
                } => args,
                Rule::Default { args, .. } if !args.is_empty() => args,
                _ => continue,
            };
            linter
                .functions
                .insert(dotted_name(head_ref(rule)), arguments.len());
        }
        let (path, shape) = ("input".to_owned(), shape());
        linter
            .variables
            .insert(path.clone(), Known::Input(InputRef { path, shape }));
        linter.variables.insert("data".to_owned(), Known::Data);
        linter
    }

    /// Binds imports, and rules such as `entry := input.entry`. Returns the result of visiting the imports.
    fn bind_globals(&mut self, module: &Module) -> Visited {
        for import in &module.imports {
            let (value, path) = (self.expr(&import.refr), dotted_name(&import.refr));
            let name = import
                .r#as
                .as_ref()
                .map(Span::text)
                .or(path.rsplit('.').next());
            self.variables.extend(name.map(str::to_owned).zip(value));
        }
        let imports = std::mem::take(&mut self.visited);
        for rule in &module.policy {
            let name = rule_name(rule);
            if let Rule::Spec {
                head:
                    RuleHead::Compr {
                        refr,
                        assign: Some(assign),
                        ..
                    },
                bodies,
                ..
            } = &**rule
                && bodies.is_empty()
                && self.rule_names.iter().filter(|one| **one == name).count() == 1
            {
                let value = self.expr(&assign.value);
                if let (Expr::Var { .. }, Some(value)) = (&**refr, value) {
                    self.variables.insert(name, value);
                }
            }
        }
        imports
    }

    fn report(&mut self, span: &Span, severity: Severity, text: Option<String>) {
        self.visited
            .findings
            .extend(text.map(|text| (span.line, severity, text)));
    }

    fn warn(&mut self, span: &Span, text: Option<String>) {
        self.report(span, Severity::Warning, text);
    }

    fn scoped(&mut self, visit: impl FnOnce(&mut Self)) {
        let outer = self.variables.clone();
        visit(self);
        self.variables = outer;
    }

    /// Declares the variables in a pattern, shadowing any outer variables with the same name.
    fn bind(&mut self, pattern: &Expr, value: Option<Known>) {
        match pattern {
            Expr::Var { span, .. } => self.bind_name(span, value),
            Expr::Array { items, .. } => items.iter().for_each(|item| self.bind(item, None)),
            Expr::Object { fields, .. } => fields.iter().for_each(|one| self.bind(&one.2, None)),
            other => drop(self.expr(other)),
        }
    }

    fn bind_name(&mut self, name: &Span, value: Option<Known>) {
        self.variables.remove(name.text());
        self.variables
            .extend(value.map(|value| (name.text().to_owned(), value)));
    }

    fn rule(&mut self, rule: &Rule) {
        // The value of a default rule is a literal.
        let Rule::Spec { head, bodies, .. } = rule else {
            return;
        };
        self.scoped(|linter| {
            if let RuleHead::Func { args, .. } = head {
                args.iter().for_each(|one| linter.bind(one, None));
            }
            if bodies.is_empty() {
                linter.head(head);
            }
            for body in bodies {
                linter.scoped(|linter| {
                    linter.query(&body.query);
                    linter.each(body.assign.iter().map(|one| &one.value));
                    linter.head(head);
                });
            }
        });
    }

    fn head(&mut self, head: &RuleHead) {
        match head {
            RuleHead::Compr { refr, assign, .. } | RuleHead::Func { refr, assign, .. } => {
                if let Expr::RefBrack { index, .. } = &**refr {
                    self.expr(index);
                }
                self.each(assign.iter().map(|one| &one.value));
            }
            RuleHead::Set { span, refr, key } => {
                let name = dotted_name(refr);
                let found = key.as_ref().and_then(|key| self.expr(key));
                let expected = match name.as_str() {
                    DENY => "a string",
                    APPROVALS => "a number",
                    _ => return,
                };
                if let Some(Known::Constant(shape) | Known::Input(InputRef { shape, .. })) = found
                    && kind(&shape) != expected
                {
                    let text = format!("`{name}` must contain {expected}, not {}", kind(&shape));
                    self.warn(span, Some(text));
                }
            }
        }
    }

    fn query(&mut self, query: &Query) {
        for statement in &query.stmts {
            self.each(statement.with_mods.iter().map(|one| &one.r#as));
            match &statement.literal {
                Literal::SomeVars { vars, .. } => {
                    vars.iter().for_each(|one| self.bind_name(one, None))
                }
                Literal::SomeIn {
                    key,
                    value,
                    collection,
                    ..
                } => {
                    let element = self.element(collection);
                    key.iter().for_each(|key| self.bind(key, None));
                    self.bind(value, element);
                }
                Literal::Expr { expr, .. } | Literal::NotExpr { expr, .. } => drop(self.expr(expr)),
                Literal::Every {
                    key,
                    value,
                    domain,
                    query,
                    ..
                } => self.scoped(|linter| {
                    let element = linter.element(domain);
                    key.iter().for_each(|key| linter.bind_name(key, None));
                    linter.bind_name(value, element);
                    linter.query(query);
                }),
            }
        }
    }

    /// Visits a collection, and returns its element if that is part of `input`.
    fn element(&mut self, collection: &Expr) -> Option<Known> {
        let Known::Input(input) = self.expr(collection)? else {
            return None;
        };
        let is_scalar = !input.shape.is_array() && !input.shape.is_object();
        let problem = || {
            format!(
                "`{}` is {}, and has no elements",
                input.path,
                kind(&input.shape)
            )
        };
        self.warn(collection.span(), is_scalar.then(problem));
        input.element().map(Known::Input)
    }

    fn each<'a>(&mut self, exprs: impl IntoIterator<Item = &'a Ref<Expr>>) -> Vec<Option<Known>> {
        exprs.into_iter().map(|one| self.expr(one)).collect()
    }

    fn comprehension(&mut self, query: &Query, terms: &[&Ref<Expr>]) {
        self.scoped(|linter| {
            linter.query(query);
            linter.each(terms.iter().copied());
        });
    }

    fn expr(&mut self, expr: &Expr) -> Option<Known> {
        match expr {
            Expr::String { value, .. }
            | Expr::RawString { value, .. }
            | Expr::Number { value, .. }
            | Expr::Bool { value, .. }
            | Expr::Null { value, .. } => {
                return serde_json::to_value(value).ok().map(Known::Constant);
            }
            Expr::Var { span, .. } => {
                self.visited.uses.insert(span.text().to_owned());
                return self.variables.get(span.text()).cloned();
            }
            Expr::Array { items, .. } | Expr::Set { items, .. } => {
                let constants = self.each(items).into_iter().map(|item| match item {
                    Some(Known::Constant(value)) => Some(value),
                    _ => None,
                });
                return constants.collect::<Option<Value>>().map(Known::Constant);
            }
            Expr::RefDot { refr, field, .. } => {
                let outer = self.expr(refr)?;
                return self.field(&field.0, &outer, field.0.text());
            }
            Expr::RefBrack {
                span, refr, index, ..
            } => return self.index(span, refr, index),
            Expr::Call {
                span, fcn, params, ..
            } => return self.call(span, &dotted_name(fcn), params),
            Expr::Object { fields, .. } => {
                self.each(fields.iter().flat_map(|(_, key, value)| [key, value]));
            }
            Expr::ArrayCompr { term, query, .. } | Expr::SetCompr { term, query, .. } => {
                self.comprehension(query, &[term]);
            }
            Expr::ObjectCompr {
                key, value, query, ..
            } => self.comprehension(query, &[key, value]),
            Expr::UnaryExpr { expr, .. } => drop(self.expr(expr)),
            Expr::BinExpr { lhs, rhs, .. } | Expr::ArithExpr { lhs, rhs, .. } => {
                drop(self.each([lhs, rhs]))
            }
            Expr::AssignExpr {
                op: AssignOp::ColEq,
                lhs,
                rhs,
                ..
            } => {
                let value = self.expr(rhs);
                self.bind(lhs, value);
            }
            Expr::AssignExpr { lhs, rhs, .. }
            | Expr::BoolExpr {
                op: BoolOp::Eq | BoolOp::Ne,
                lhs,
                rhs,
                ..
            } => {
                self.compare(lhs, rhs, InputRef::value_problem);
            }
            Expr::BoolExpr { lhs, rhs, .. } => self.compare(lhs, rhs, InputRef::type_problem),
            Expr::Membership {
                key,
                value,
                collection,
                ..
            } => {
                self.each(key);
                self.membership(value, collection);
            }
        }
        None
    }

    fn field(&mut self, span: &Span, outer: &Known, name: &str) -> Option<Known> {
        let problem = match outer {
            // Claims can have any name and type.
            Known::Input(input) if input.path.ends_with("entry.jwt_claims") => return None,
            Known::Input(input) => match input.field(name) {
                Ok(field) => return Some(Known::Input(field)),
                Err(problem) => problem,
            },
            Known::Data if name == "mintmark" => return Some(Known::Package),
            Known::Data => {
                format!("`data.{name}` is always undefined; define the data in this file")
            }
            Known::Package if self.rule_names.iter().any(|one| one == name) => {
                self.visited.uses.insert(name.to_owned());
                return None;
            }
            Known::Package => format!(
                "undefined rule `{name}`{}",
                suggestion(name, &self.rule_names)
            ),
            Known::Constant(_) => return None,
        };
        self.warn(span, Some(problem));
        None
    }

    fn index(&mut self, span: &Span, outer: &Expr, index: &Expr) -> Option<Known> {
        let index = self.expr(index);
        match (self.expr(outer)?, index) {
            (outer, Some(Known::Constant(Value::String(name)))) => self.field(span, &outer, &name),
            (Known::Input(input), _) => input.element().map(Known::Input),
            (Known::Data | Known::Package, _) => {
                self.visited.uses.extend(self.rule_names.iter().cloned());
                None
            }
            (Known::Constant(_), _) => None,
        }
    }

    fn compare(
        &mut self,
        lhs: &Expr,
        rhs: &Expr,
        problem: fn(&InputRef, &Value) -> Option<String>,
    ) {
        if let (Some(Known::Input(input)), Some(Known::Constant(value)))
        | (Some(Known::Constant(value)), Some(Known::Input(input))) =
            (self.expr(lhs), self.expr(rhs))
        {
            self.warn(lhs.span(), problem(&input, &value));
        }
    }

    fn membership(&mut self, value: &Expr, collection: &Expr) {
        let span = value.span();
        match (
            self.expr(value),
            self.element(collection),
            self.expr(collection),
        ) {
            (Some(Known::Constant(value)), Some(Known::Input(element)), _) => {
                self.warn(span, element.value_problem(&value));
            }
            (Some(Known::Input(input)), _, Some(Known::Constant(Value::Array(values)))) => {
                for value in &values {
                    self.warn(span, input.value_problem(value));
                }
            }
            _ => {}
        }
    }

    fn call(&mut self, span: &Span, name: &str, params: &[Ref<Expr>]) -> Option<Known> {
        let arguments = self.each(params);
        let own_name = name.strip_prefix("data.mintmark.").unwrap_or(name);
        if let Some(arity) = self.functions.get(own_name).copied() {
            self.visited.uses.insert(first_part(own_name));
            self.check_arity(span, name, Some(arity), params.len());
            return None;
        }
        let mut names = builtins::names();
        if !names.contains(&name) {
            names.extend(self.functions.keys().map(String::as_str));
            let hint = match suggestion(name, &names) {
                hint if hint.is_empty() => {
                    "; `mintmark help guides/policies` lists the built-in functions".to_owned()
                }
                hint => hint,
            };
            self.report(
                span,
                Severity::Error,
                Some(format!("unknown function `{name}`{hint}")),
            );
            return None;
        }
        self.check_arity(span, name, builtins::arity(name), params.len());
        let is_newer = builtins::is_missing_in_release_0_3(name);
        self.report(
            span,
            Severity::NewerCall,
            is_newer.then(|| format!("`{name}`")),
        );
        let text = |position: usize| match arguments.get(position)? {
            Some(Known::Constant(Value::String(text))) => Some(text.as_str()),
            _ => None,
        };
        match (name, arguments.first()?) {
            ("object.get", Some(outer)) => return self.field(span, outer, text(1)?),
            ("startswith", Some(Known::Input(input))) => {
                self.warn(span, input.text_problem(text(1)?, true))
            }
            (
                "regex.match" | "regex.split" | "regex.find_n" | "regex.find_all_string_submatch_n",
                _,
            ) => self.check_regex(span, text(0)?),
            ("regex.replace", _) => self.check_regex(span, text(1)?),
            ("glob.match", _) => {
                let problem = glob::compile(text(0)?, "").err();
                self.report(
                    span,
                    Severity::Error,
                    problem.map(|error| error.to_string()),
                );
            }
            _ => {}
        }
        None
    }

    fn check_arity(&mut self, span: &Span, name: &str, arity: Option<usize>, given: usize) {
        // An extra argument receives the result.
        let wrong = arity.filter(|arity| given != *arity && given != arity + 1);
        let text = wrong.map(|arity| {
            format!("wrong number of arguments for `{name}`: {given} instead of {arity}")
        });
        self.report(span, Severity::Error, text);
    }

    fn check_regex(&mut self, span: &Span, pattern: &str) {
        let problem = regex::Regex::new(pattern).err().map(|error| {
            let error = error.to_string();
            let cause = error.rsplit("error: ").next().unwrap_or_default();
            format!("`{pattern}` is not a valid regular expression: {cause}")
        });
        self.report(span, Severity::Error, problem);
        let is_newer = builtins::needs_unicode(pattern);
        self.report(
            span,
            Severity::NewerCall,
            is_newer.then(|| format!("the regular expression `{pattern}`")),
        );
    }
}

/// Returns a clause that suggests a similar name, or an empty string.
pub fn suggestion(name: &str, known: &[impl AsRef<str>]) -> String {
    closest_word(name, known).map_or_else(String::new, |meant| format!("; did you mean `{meant}`?"))
}
