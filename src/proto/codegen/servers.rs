//! Generates the server side of each service: a trait for its handlers, and a function that lists
//! them as methods for `orrery_proto::server`.
//!
//! tonic's generator compiles its whole request handling again for each method. Its traits also use
//! `async_trait`, whose lifetime bounds disable rustc's cache of `Send` proofs
//! (rust-lang/rust#87012), which costs minutes in each build of the API crate.

use prost_build::{Method, Service, ServiceGenerator};

/// Adds the servers to the output of tonic's generator of clients.
pub(crate) struct WithServers(pub(crate) Box<dyn ServiceGenerator>);

impl ServiceGenerator for WithServers {
    fn generate(&mut self, service: Service, code: &mut String) {
        code.push_str(&server_module(&service));
        self.0.generate(service, code);
    }
}

fn server_module(service: &Service) -> String {
    let Service { name, package, proto_name, methods, .. } = service;
    let handlers: String = methods.iter().map(handler).collect();
    let entries: String = methods.iter().map(|method| entry(service, method)).collect();
    // Every service has a name of one word.
    let module = name.to_lowercase();
    format!(
        "pub mod {module}_server {{
            use std::sync::Arc;
            use crate::server::{{Method, RpcResult}};

            /// The handlers of the service `{package}.{proto_name}`.
            pub trait {name}: Send + Sync + 'static {{ {handlers} }}

            /// Returns the methods of the service, which call the handlers of `service`.
            pub fn methods<T: {name}>(service: Arc<T>) -> Vec<Method> {{ vec![{entries}] }}
        }}"
    )
}

/// Returns the trait items of one method.
fn handler(method: &Method) -> String {
    let mut items = String::new();
    let mut request = format!("super::{}", method.input_type);
    let mut response = format!("super::{}", method.output_type);
    if method.client_streaming {
        request = format!("tonic::Streaming<{request}>");
    }
    if method.server_streaming {
        let stream = format!("{}Stream", method.proto_name);
        items = format!(
            "type {stream}: futures::Stream<Item = Result<{response}, tonic::Status>> \
             + Send + 'static;\n"
        );
        response = format!("Self::{stream}");
    }
    method.comments.append_with_indent(0, &mut items);
    format!(
        "{items}fn {}(&self, request: tonic::Request<{request}>) \
         -> impl Future<Output = RpcResult<{response}>> + Send;\n",
        method.name
    )
}

/// Returns the element of the list of methods that calls the handler of `method`.
fn entry(service: &Service, method: &Method) -> String {
    let kind = match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_stream",
        (true, true) => "bidi_stream",
        (true, false) => panic!("{}: client streams are not supported", method.proto_name),
    };
    let path = format!("/{}.{}/{}", service.package, service.proto_name, method.proto_name);
    format!(
        "Method::{kind}({path:?}, &service, |service, request| async move {{ \
         T::{}(&service, request).await }}),\n",
        method.name
    )
}
