// The reference for templates in custom resources: Go's text/template on the types of the Kubernetes API.
//
//	templates types          prints the fields that templates can reach
//	templates cases COUNT    prints generated templates and pods with Go's results, one JSON object per line
package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"text/template"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Root has the shape of the data that SPIRE's controller manager gives to templates.
type Root struct {
	TrustDomain   string             `json:"TrustDomain"`
	ClusterName   string             `json:"ClusterName"`
	ClusterDomain string             `json:"ClusterDomain"`
	PodMeta       *metav1.ObjectMeta `json:"PodMeta"`
	PodSpec       *corev1.PodSpec    `json:"PodSpec"`
	NodeMeta      *metav1.ObjectMeta `json:"NodeMeta"`
	NodeSpec      *corev1.NodeSpec   `json:"NodeSpec"`
}

// The servers drop these, because they change all the time.
var volatile = []string{"ResourceVersion", "Generation", "ManagedFields"}

func describe(t reflect.Type) string {
	if _, hasEncoding := reflect.PointerTo(t).MethodByName("MarshalJSON"); hasEncoding {
		return "?"
	}
	switch t.Kind() {
	case reflect.String:
		if t == reflect.TypeFor[string]() {
			return "string"
		} else if t.NumMethod() == 0 {
			return "named"
		}
	case reflect.Bool:
		return "bool"
	case reflect.Int32, reflect.Int64:
		return "int"
	case reflect.Map:
		if t == reflect.TypeFor[map[string]string]() {
			return "map"
		}
	case reflect.Pointer, reflect.Slice:
		if element := describe(t.Elem()); element != "?" {
			return map[reflect.Kind]string{reflect.Pointer: "*", reflect.Slice: "[]"}[t.Kind()] + element
		}
	case reflect.Struct:
		return t.Name()
	}
	return "?"
}

func jsonName(field reflect.StructField) string {
	name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
	return name
}

// collect adds a line for t and for each struct that it leads to.
func collect(t reflect.Type, lines map[string]string) {
	for t.Kind() == reflect.Pointer || t.Kind() == reflect.Slice {
		t = t.Elem()
	}
	if t.Kind() != reflect.Struct || lines[t.Name()] != "" {
		return
	}
	words := []string{t.Name()}
	for _, field := range reflect.VisibleFields(t) {
		kind := describe(field.Type)
		isNested := len(field.Index) > 1 && jsonName(t.Field(field.Index[0])) != ""
		if isNested || jsonName(field) == "" || slices.Contains(volatile, field.Name) {
			kind = "?"
		}
		if kind == "?" {
			words = append(words, field.Name+"::?")
			continue
		}
		words = append(words, field.Name+":"+jsonName(field)+":"+kind)
		getter, found := reflect.PointerTo(t).MethodByName("Get" + field.Name)
		if found && getter.Type.NumIn() == 1 && getter.Type.Out(0) == field.Type {
			words = append(words, getter.Name+":"+jsonName(field)+":"+kind)
		}
		collect(field.Type, lines)
	}
	lines[t.Name()] = strings.Join(words, " ")
}

type generator struct{ *rand.Rand }

var words = []string{"", "app", "web", "team", "a.b/c", "é"}

func (g generator) pick(choices ...string) string { return choices[g.Intn(len(choices))] }

// fill leaves many values empty, because JSON omits those.
func (g generator) fill(value reflect.Value, depth int) {
	if depth > 2 && g.Intn(7) < depth || describe(value.Type()) == "?" {
		return
	}
	switch value.Kind() {
	case reflect.String:
		value.SetString(g.pick(words...))
	case reflect.Bool:
		value.SetBool(g.Intn(2) == 0)
	case reflect.Int32, reflect.Int64:
		value.SetInt(int64(g.Intn(3)))
	case reflect.Map:
		labels := map[string]string{}
		for range g.Intn(4) {
			labels[g.pick(words...)] = g.pick(words...)
		}
		value.Set(reflect.ValueOf(labels))
	case reflect.Pointer:
		if depth == 1 || g.Intn(3) > 0 {
			value.Set(reflect.New(value.Type().Elem()))
			g.fill(value.Elem(), depth)
		}
	case reflect.Slice:
		count := g.Intn(3)
		value.Set(reflect.MakeSlice(value.Type(), count, count))
		for i := range count {
			g.fill(value.Index(i), depth)
		}
	case reflect.Struct:
		for i := range value.NumField() {
			g.fill(value.Field(i), depth+1)
		}
	}
}

// path walks from a value of type t, usually down to a scalar.
func (g generator) path(t reflect.Type) (string, reflect.Type) {
	text := ""
	for text == "" || g.Intn(12) > 0 {
		inner, object := t, text
		if inner.Kind() == reflect.Pointer {
			inner = inner.Elem()
		}
		if text == "" {
			object = "."
		}
		switch {
		case describe(t) == "?":
			return object, t
		case inner.Kind() == reflect.Struct && inner.NumField() > 0:
			fields := reflect.VisibleFields(inner)
			field := fields[g.Intn(len(fields))]
			if labels, found := inner.FieldByName("Labels"); found && g.Intn(3) == 0 {
				field = labels
			}
			name := field.Name
			if g.Intn(25) == 0 {
				name = g.pick("Get"+name, "Get"+name, strings.ToLower(name), name+"x")
			}
			text, t = text+"."+name, field.Type
		case inner.Kind() == reflect.Map && g.Intn(2) == 0:
			text, t = text+"."+g.pick("app", "team", "web"), inner.Elem()
		case inner.Kind() == reflect.Map:
			text, t = fmt.Sprintf("(index %s %q)", object, g.pick(words...)), inner.Elem()
		case inner.Kind() == reflect.Slice:
			text, t = fmt.Sprintf("(index %s %s)", object, g.pick("0", "0", "0", "1", "-1")), inner.Elem()
		default:
			return object, t
		}
	}
	return text, t
}

func (g generator) operand(dot reflect.Type, depth int) string {
	switch choice := g.Intn(10); {
	case choice < 2:
		return strconv.Quote(g.pick(words...))
	case choice < 3:
		return g.pick("0", "1", "2", "-1", "true", "false", "`web`")
	case choice < 5 && depth < 3:
		return "(" + g.pipeline(dot, depth+1) + ")"
	}
	text, _ := g.path(dot)
	return text
}

func (g generator) pipeline(dot reflect.Type, depth int) string {
	if g.Intn(3) == 0 {
		return g.operand(dot, depth)
	}
	calls := []string{"eq _ _", "eq _ _ _", "ne _ _", "lt _ _", "le _ _", "gt _ _", "ge _ _", "and _ _", "or _ _", "or _ _ _",
		"not _", "len _", "print _", "print _ _", `printf "%s" _`, `printf "%v-%d%%" _ _`, `printf "%v%t" _ _`, "slice _ 1",
		"slice _ 0 2", "index .PodMeta.Labels _", "_ | or _", "_ | and _", `_ | printf "%s.%v" _`, `eq _ ""`, `ne _ ""`,
		"eq _ false", "not _ _", "ne _ _ _", "eq _"}
	parts := strings.Split(g.pick(calls...), "_")
	text := parts[0]
	for _, part := range parts[1:] {
		text += g.operand(dot, depth) + part
	}
	return text
}

func (g generator) action(inner string) string {
	return g.pick("{{", "{{ ", "{{- ", "{{-\t") + inner + g.pick("}}", " }}", " -}}", "\n-}}")
}

func (g generator) template(dot reflect.Type, depth int) string {
	text := g.pick("", "x", "a ", "\u00a0\n", "{{/* }} \" */}}", " {{- /* c */ -}} ")
	switch choice := g.Intn(6); {
	case choice < 2 && depth < 2:
		text += g.action("if "+g.pipeline(dot, 0)) + " yes "
		if g.Intn(4) == 0 {
			text += g.action("else if "+g.pipeline(dot, 0)) + g.template(dot, depth+1)
		}
		return text + g.action("else") + " no " + g.action("end")
	case choice < 3 && depth < 2:
		path, inner := g.path(dot)
		text += g.action("with "+path) + g.template(inner, depth+1)
		if g.Intn(4) == 0 {
			path, inner = g.path(dot)
			text += g.action("else with "+path) + g.template(inner, depth+1)
		}
		return text + g.action("else") + g.template(dot, depth+1) + g.action("end")
	}
	return text + g.action(g.pipeline(dot, 0)) + g.pick("", " z")
}

// mistype inserts or deletes one character.
func (g generator) mistype(source string) string {
	runes := []rune(source)
	at := g.Intn(len(runes))
	if g.Intn(2) == 0 {
		return string(runes[:at]) + string(runes[at+1:])
	}
	return string(runes[:at]) + g.pick(strings.Split("-.()|\"`0 {}\\/*_$\n", "")...) + string(runes[at:])
}

func printCases(count int) error {
	g, encoder := generator{rand.New(rand.NewSource(1))}, json.NewEncoder(os.Stdout)
	for range count {
		var data Root
		g.fill(reflect.ValueOf(&data).Elem(), 0)
		results := map[string]*string{}
		for range 100 {
			source := g.template(reflect.TypeOf(data), 0)
			if g.Intn(4) == 0 {
				source = g.mistype(source)
			}
			var output strings.Builder
			results[source] = nil
			if parsed, err := template.New("").Parse(source); err == nil && parsed.Execute(&output, &data) == nil {
				results[source] = new(output.String())
			}
		}
		if err := encoder.Encode(map[string]any{"data": data, "results": results}); err != nil {
			return err
		}
	}
	return nil
}

func main() {
	if os.Args[1] == "types" {
		lines := map[string]string{}
		collect(reflect.TypeFor[Root](), lines)
		fmt.Println(strings.Join(slices.Sorted(maps.Values(lines)), "\n"))
		return
	}
	count, err := strconv.Atoi(os.Args[2])
	if err == nil {
		err = printCases(count)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
