//! Asks chronyd for the clock's error bound, as `chronyc tracking` does.
//!
//! The maximum error in the kernel cannot be used: it does not tell which daemon has set it, and
//! several set values that are no bounds. chronyd is identified by its reply. Its bound counts only
//! while it follows an NTP server, because for a reference clock, such as a PTP hardware clock, it
//! omits that clock's own error. It does not notice a small step by another program, so after a
//! step its bound counts only once it has measured the clock again.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
};

use crate::Micros;

/// chronyd's default command port. It is privileged, so no ordinary process can answer instead.
pub(crate) const ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 323);

/// Least time between requests.
const INTERVAL: Micros = 100_000;

/// A bound expires this long after it was requested.
const LIFETIME: Micros = 1_000_000;

/// Updates after which chronyd's estimate needs no sample from before a step. It keeps at least
/// this many samples by default (`minsamples`).
const UPDATES_AFTER_STEP: u8 = 6;

/// Size of the reply. A request is padded to the same size.
const PACKET_BYTES: usize = 104;

/// The first fields of a request: protocol version 6, the packet type, and the command.
const REQUEST: [u8; 6] = [6, 1, 0, 0, 0, 33];
/// The same fields of a reply, then its format and the status of success.
const REPLY: [u8; 10] = [6, 2, 0, 0, 0, 33, 0, 5, 0, 0];

/// Offsets of fields, from chrony's `candm.h`.
const REQUEST_SEQUENCE: usize = 8;
const REPLY_SEQUENCE: usize = 16;
const SOURCE_FAMILY: usize = 48;
const LEAP_STATUS: usize = 54;
const UPDATE_TIME: usize = 56;
const CORRECTION: usize = 68;
const ROOT_DELAY: usize = 92;
const ROOT_DISPERSION: usize = 96;

type Packet = [u8; PACKET_BYTES];

/// A client that never blocks: each call reads the reply to an earlier one.
pub(crate) struct Client {
    address: SocketAddr,
    socket: Option<UdpSocket>,
    /// The sequence number of the latest request, and when it was sent.
    sequence: u32,
    sent_at: Option<Micros>,
    /// The latest bound, and when it was requested.
    bound: Option<(Micros, Micros)>,
    /// Set from a step until chronyd has measured the clock again.
    step: Option<Step>,
}

/// chronyd's updates since a step of the clock.
#[derive(Default)]
struct Step {
    /// The time of the latest update, as in a reply. `None` until the first reply.
    updated_at: Option<[u8; 8]>,
    updates: u8,
}

impl Client {
    pub(crate) const fn new(address: SocketAddr) -> Client {
        Client { address, socket: None, sequence: 0, sent_at: None, bound: None, step: None }
    }

    /// Ignores chronyd's bound until it has measured the clock again.
    pub(crate) fn note_step(&mut self) {
        (self.bound, self.step) = (None, Some(Step::default()));
    }

    /// Returns a bound from within [`LIFETIME`] before the monotonic time `now`.
    pub(crate) fn error_bound(&mut self, now: Micros) -> Option<Micros> {
        if self.exchange(now).is_err() {
            self.bound = None;
        }
        self.bound.filter(|(_, at)| now - at <= LIFETIME).map(|(bound, _)| bound)
    }

    fn exchange(&mut self, now: Micros) -> io::Result<()> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            none => none.insert(connect(self.address)?),
        };
        let (mut packet, sequence) = ([0; PACKET_BYTES], self.sequence.to_be_bytes());
        loop {
            match socket.recv(&mut packet) {
                Ok(PACKET_BYTES) if field(&packet, REPLY_SEQUENCE) == sequence => {
                    let bound = bound(&packet);
                    self.step.take_if(|step| bound.is_some() && step.is_measured(&packet));
                    self.bound = bound.zip(self.sent_at).filter(|_| self.step.is_none());
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        if self.sent_at.is_none_or(|at| now - at >= INTERVAL) {
            (self.sequence, self.sent_at) = (self.sequence.wrapping_add(1), Some(now));
            packet = [0; PACKET_BYTES];
            packet[..REQUEST.len()].copy_from_slice(&REQUEST);
            packet[REQUEST_SEQUENCE..][..4].copy_from_slice(&self.sequence.to_be_bytes());
            socket.send(&packet)?;
        }
        Ok(())
    }
}

impl Step {
    /// Counts the update that `reply` shows, if it is new, and returns whether there are enough.
    fn is_measured(&mut self, reply: &Packet) -> bool {
        // Whole seconds only: an adjustment of that time by a slew is no update.
        let time = field(reply, UPDATE_TIME);
        let earlier = self.updated_at.replace(time);
        self.updates += u8::from(earlier.is_some_and(|earlier| earlier != time));
        self.updates >= UPDATES_AFTER_STEP
    }
}

fn connect(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(address)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Returns the bound in a reply: the offset that is still to be corrected, plus the root distance.
fn bound(reply: &Packet) -> Option<Micros> {
    // IPv4 or IPv6. Reference clocks and the local reference have no address.
    let follows_server = matches!(u16::from_be_bytes(field(reply, SOURCE_FAMILY)), 1 | 2);
    // The other value means unsynchronized, as during a leap second.
    let is_synchronized = u16::from_be_bytes(field(reply, LEAP_STATUS)) <= 2;
    let [correction, delay, dispersion] =
        [CORRECTION, ROOT_DELAY, ROOT_DISPERSION].map(|at| seconds(field(reply, at)).abs());
    // Limited to an hour, so that sums cannot overflow.
    let bound = (correction + delay / 2.0 + dispersion).min(3600.0);
    (reply.starts_with(&REPLY) && follows_server && is_synchronized)
        .then_some((bound * 1e6).ceil() as Micros)
}

fn field<const N: usize>(packet: &Packet, offset: usize) -> [u8; N] {
    *packet[offset..].first_chunk().expect("fields are within the packet")
}

/// Decodes chrony's floating-point format: 7 bits of exponent and 25 of fraction, both signed.
fn seconds(bytes: [u8; 4]) -> f64 {
    let bits = i32::from_be_bytes(bytes);
    f64::from(bits << 7 >> 7) * 2f64.powi((bits >> 25) - 25)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a reply with a correction of -1/1024 s, a delay of 1/256 s and a dispersion of
    /// 1/512 s.
    fn reply(family: u8, leap_status: u8) -> Packet {
        let mut reply = [0; PACKET_BYTES];
        reply[..REPLY.len()].copy_from_slice(&REPLY);
        (reply[SOURCE_FAMILY + 1], reply[LEAP_STATUS + 1]) = (family, leap_status);
        let floats = [
            (CORRECTION, 0xf180_0000_u32),
            (ROOT_DELAY, 0xf480_0000),
            (ROOT_DISPERSION, 0xf280_0000),
        ];
        for (offset, bits) in floats {
            reply[offset..][..4].copy_from_slice(&bits.to_be_bytes());
        }
        reply
    }

    #[test]
    fn bound_needs_a_synchronized_ntp_source() {
        assert_eq!(bound(&reply(1, 0)), Some(4883));
        assert_eq!(bound(&reply(2, 1)), Some(4883));
        assert_eq!(bound(&reply(0, 0)), None, "a reference clock");
        assert_eq!(bound(&reply(1, 3)), None, "unsynchronized");
        let mut denied = reply(1, 0);
        denied[9] = 2;
        assert_eq!(bound(&denied), None);
    }

    /// Answers the oldest request, and waits until the client can read the reply.
    fn answer(daemon: &UdpSocket, client: &Client, mut reply: Packet) {
        let mut request = [0; PACKET_BYTES];
        let (_, from) = daemon.recv_from(&mut request).unwrap();
        assert!(request.starts_with(&REQUEST));
        reply[REPLY_SEQUENCE..][..4].copy_from_slice(&field::<4>(&request, REQUEST_SEQUENCE));
        daemon.send_to(&reply, from).unwrap();
        while client.socket.as_ref().unwrap().peek(&mut request).is_err() {}
    }

    #[test]
    fn bound_counts_after_a_step_only_once_the_daemon_has_measured_again() {
        let daemon = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut client = Client::new(daemon.local_addr().unwrap());
        client.error_bound(0);
        client.note_step();
        // The seconds of the latest update. The first one precedes the step.
        let update_times = [1, 1, 1, 1, 1, 1, 1, 2, 3, 4, 5, 6, 6, 7];
        for (round, seconds) in (1..).zip(update_times) {
            let mut reply = reply(1, 0);
            reply[UPDATE_TIME + 7] = seconds;
            answer(&daemon, &client, reply);
            assert_eq!(client.error_bound(round * INTERVAL).is_some(), seconds == 7, "{round}");
        }
    }

    #[test]
    fn bound_lasts_only_while_the_daemon_confirms_it() {
        let daemon = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut client = Client::new(daemon.local_addr().unwrap());
        assert_eq!(client.error_bound(0), None);
        answer(&daemon, &client, reply(1, 0));
        assert_eq!(client.error_bound(INTERVAL), Some(4883));
        answer(&daemon, &client, reply(0, 0));
        assert_eq!(client.error_bound(2 * INTERVAL), None, "it has switched to a reference clock");
        answer(&daemon, &client, reply(1, 0));
        assert_eq!(client.error_bound(3 * INTERVAL), Some(4883));
        assert_eq!(client.error_bound(3 * INTERVAL + LIFETIME), None, "it hangs");
        answer(&daemon, &client, reply(1, 0));
        assert_eq!(client.error_bound(3 * INTERVAL + LIFETIME), None, "the reply is an old one");
    }
}
