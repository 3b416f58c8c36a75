//! Generates the gRPC clients and servers.
//!
//! They differ from tonic's in three ways, all of which save compile time and code size:
//!
//! - Traits use native `async fn`. The lifetime bounds added by `async_trait` would make the compiler re-check for
//!   every method that the whole server is `Send` and `Sync`.
//! - A server is only a routing table. Requests are handled by `src/server.rs` and `src/unary.rs`.
//! - A client method only names its path and types. Calls are made by `src/client.rs`.

use prost_build::{Comments, Method, Service, ServiceGenerator};

/// Lets crates that need only the messages skip compiling gRPC.
const WITH_SERVICES: &str = "#[cfg(feature = \"services\")]";

pub struct Services {
    /// Whether trait methods have a default body that returns `Unimplemented`.
    default_stubs: bool,
}

impl Services {
    pub fn new(default_stubs: bool) -> Self {
        Self { default_stubs }
    }

    fn server_module(&self, service: &Service) -> String {
        let name = &service.name;
        let full_name = full_name(service);
        let (mut methods, mut routes) = (String::new(), String::new());
        for method in &service.methods {
            methods += &self.trait_method(method);
            routes += &route(&full_name, method);
        }
        let (module, docs) = (snake_case(name), docs(&service.comments));
        format!(
            "/// Generated server implementation.
            {WITH_SERVICES}
            pub mod {module}_server {{
                pub const SERVICE_NAME: &str = {full_name:?};
                {docs}
                pub trait {name}: Send + std::marker::Sync + 'static {{ {methods} }}
                crate::server::define_server!({name}Server, {name});
                impl<T: {name}> {name}Server<T> {{
                    fn route(&self, request: crate::server::HttpRequest) -> crate::server::ResponseFuture {{
                        match request.uri().path() {{
                            {routes}
                            _ => crate::server::unimplemented(),
                        }}
                    }}
                }}
            }}
            "
        )
    }

    fn trait_method(&self, method: &Method) -> String {
        let mut input = type_path(&method.input_type);
        if method.client_streaming {
            input = format!("tonic::Streaming<{input}>");
        }
        let mut output = type_path(&method.output_type);
        let mut stream_type = String::new();
        if method.server_streaming && self.default_stubs {
            // An associated type cannot have a default.
            output = format!("tonic::codegen::BoxStream<{output}>");
        } else if method.server_streaming {
            let stream = format!("{}Stream", method.proto_name);
            stream_type = format!(
                "type {stream}: tonic::codegen::tokio_stream::Stream<Item = Result<{output}, tonic::Status>>
                    + Send + 'static;"
            );
            output = format!("Self::{stream}");
        }
        let body = if self.default_stubs {
            "{ async { Err(tonic::Status::unimplemented(\"Not yet implemented\")) } }"
        } else {
            ";"
        };
        let (name, docs) = (&method.name, docs(&method.comments));
        format!(
            "{stream_type}
            {docs}
            fn {name}(&self, request: tonic::Request<{input}>)
                -> impl Future<Output = Result<tonic::Response<{output}>, tonic::Status>> + Send {body}
            "
        )
    }
}

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        code.push_str(&client_module(&service));
        code.push_str(&self.server_module(&service));
    }
}

fn full_name(service: &Service) -> String {
    match service.package.as_str() {
        "" => service.proto_name.clone(),
        package => format!("{package}.{}", service.proto_name),
    }
}

fn client_module(service: &Service) -> String {
    let (name, full_name) = (&service.name, full_name(service));
    let methods = service.methods.iter();
    let methods: String = methods
        .map(|method| client_method(&full_name, method))
        .collect();
    let module = snake_case(name);
    format!(
        "/// Generated client implementation.
        {WITH_SERVICES}
        pub mod {module}_client {{
            crate::client::define_client!({name}Client);
            impl<T: crate::client::Transport> {name}Client<T> {{ {methods} }}
        }}
        "
    )
}

fn client_method(service: &str, method: &Method) -> String {
    let (input, mut output) = (
        type_path(&method.input_type),
        type_path(&method.output_type),
    );
    let (request, convert) = match method.client_streaming {
        true => (
            format!("IntoStreamingRequest<Message = {input}>"),
            "into_streaming_request",
        ),
        false => (format!("IntoRequest<{input}>"), "into_request"),
    };
    if method.server_streaming {
        output = format!("tonic::Streaming<{output}>");
    }
    let call = match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, false) => "client_streaming",
        (true, true) => "streaming",
    };
    let (name, docs) = (&method.name, docs(&method.comments));
    let path = format!("/{service}/{}", method.proto_name);
    format!(
        "{docs}
        pub fn {name}(&mut self, request: impl tonic::{request}) -> crate::client::Call<'_, {output}> {{
            crate::client::{call}(&mut self.0, {path:?}, request.{convert}())
        }}
        "
    )
}

/// Returns the match arm that routes requests to `method`.
fn route(service: &str, method: &Method) -> String {
    let serve = match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary::serve",
        (false, true) => "server::server_streaming",
        (true, false) => "server::client_streaming",
        (true, true) => "server::streaming",
    };
    format!(
        "\"/{service}/{}\" => crate::{serve}(&self.0, request, |service, request| Box::pin(T::{}(service, request))),\n",
        method.proto_name, method.name
    )
}

/// Returns the path of a message as seen from a service's module, which is one level below the package.
fn type_path(in_package: &str) -> String {
    if in_package == "()" || in_package.starts_with("::") || in_package.starts_with("crate::") {
        in_package.to_owned()
    } else {
        format!("super::{in_package}")
    }
}

fn docs(comments: &Comments) -> String {
    let leading = Comments {
        leading: comments.leading.clone(),
        ..Comments::default()
    };
    let mut text = String::new();
    leading.append_with_indent(0, &mut text);
    text
}

/// Names modules as tonic does.
fn snake_case(camel_case: &str) -> String {
    let mut name = String::new();
    for letter in camel_case.chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
