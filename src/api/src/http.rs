//! The client listener. One port serves gRPC over HTTP/2, and other routes over HTTP/1.1 or HTTP/2,
//! with or without TLS.

pub mod authority;
mod calls;
mod client_certificate;
mod coalesce;
mod connection_limit;
mod drain;
mod executor;
mod first_catch_up;
mod go_away;
mod hang_up;
mod listener;
mod read_ahead;
mod request_body;
mod response_body;
mod serve;
mod socket;
mod stream_tables;
mod unparsed;

pub use self::{
    calls::ListenerServices,
    connection_limit::ConnectionLimiter,
    first_catch_up::first_catch_up,
    listener::Listener,
    serve::{HttpConfig, ServiceSet, TlsSource, serve},
    unparsed::Parsed,
};
