//! Notifications to the service manager, in the protocol of sd_notify(3).

use std::os::{
    linux::net::SocketAddrExt,
    unix::{
        ffi::OsStrExt,
        net::{SocketAddr, UnixDatagram},
    },
};

use tracing::warn;

use crate::config::notify_socket;

/// Sends one `NAME=VALUE` assignment, if the process runs as a `Type=notify` service.
pub(super) fn notify(assignment: &str) {
    let Some(socket) = notify_socket() else { return };
    let send = || {
        let address = match socket.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name),
            None => SocketAddr::from_pathname(&socket),
        };
        // Each line of a notification is an assignment.
        let line = assignment.replace('\n', " ") + "\n";
        UnixDatagram::unbound()?.send_to_addr(line.as_bytes(), &address?)
    };
    if let Err(error) = send() {
        warn!(%error, "failed to notify systemd");
    }
}
