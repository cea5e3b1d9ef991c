//! Log output to the systemd journal over its native protocol, one datagram per line.

use std::{io, os::unix::net::UnixDatagram, path::Path};

use serde_json::Value;

/// The `SYSLOG_IDENTIFIER` of all messages.
const IDENTIFIER: &str = "orrery";

pub(super) struct Journal {
    socket: UnixDatagram,
}

impl Journal {
    pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

    pub(super) fn open() -> io::Result<Journal> {
        Journal::connect(Path::new(Journal::SOCKET))
    }

    fn connect(path: &Path) -> io::Result<Journal> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        // A stalled journal must not block the member.
        socket.set_nonblocking(true)?;
        Ok(Journal { socket })
    }

    /// Sends a line. Fails if it exceeds the datagram size or the socket buffer is full.
    pub(super) fn send(&self, level: &str, line: &[u8]) -> io::Result<()> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let mut message = Vec::with_capacity(line.len() + 128);
        put_field(&mut message, "PRIORITY", priority(level).as_bytes());
        put_field(&mut message, "SYSLOG_IDENTIFIER", IDENTIFIER.as_bytes());
        put_field(&mut message, "PACKAGE", package(line).as_bytes());
        put_field(&mut message, "MESSAGE", line);
        self.socket.send(&message).map(drop)
    }
}

/// Returns the directory part of the line's `caller`, or an empty string if the line is not JSON.
fn package(line: &[u8]) -> String {
    let parsed = serde_json::from_slice::<Value>(line).unwrap_or_default();
    let caller = parsed["caller"].as_str().unwrap_or_default();
    caller.split('/').next().unwrap_or_default().to_owned()
}

/// Appends a field. Values that contain newlines are length-prefixed.
fn put_field(message: &mut Vec<u8>, name: &str, value: &[u8]) {
    message.extend(name.as_bytes());
    if value.contains(&b'\n') {
        message.push(b'\n');
        message.extend((value.len() as u64).to_le_bytes());
    } else {
        message.push(b'=');
    }
    message.extend(value);
    message.push(b'\n');
}

/// Returns the syslog priority of a level.
fn priority(level: &str) -> &'static str {
    match level {
        "debug" => "7",
        "info" => "6",
        "warn" => "4",
        "error" => "3",
        _ => "2",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_line_with_priority() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let receiver = UnixDatagram::bind(&path).unwrap();
        let journal = Journal::connect(&path).unwrap();
        let line = br#"{"level":"warn","caller":"node/start.rs:7","msg":"m"}"#;
        journal.send("warn", &[line.as_slice(), b"\n"].concat()).unwrap();
        let mut buffer = [0; 512];
        let length = receiver.recv(&mut buffer).unwrap();
        let text = String::from_utf8_lossy(&buffer[..length]);
        let line = String::from_utf8_lossy(line);
        let expected =
            format!("PRIORITY=4\nSYSLOG_IDENTIFIER=orrery\nPACKAGE=node\nMESSAGE={line}\n");
        assert_eq!(text, expected);
    }
}
