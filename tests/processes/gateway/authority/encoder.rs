//! An HTTP/2 header encoder that can produce every HPACK representation and framing, driven by the
//! caller's choices. Also used by the `authority` fuzz target.

use std::collections::VecDeque;

/// The client connection preface and an empty SETTINGS frame.
pub(crate) const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The frame flag that ends a request.
pub(crate) const END_STREAM: u8 = 1;

const TABLE_BYTES_MAX: usize = 4096;
const FRAME_BYTES_MAX: usize = 16 << 10;

/// The start of the static table.
const STATIC: [(&str, &str); 6] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
];

/// Huffman codes by their length in bits, in ascending order (RFC 7541, appendix B).
const HUFFMAN: [(usize, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

/// The encoder of one connection. `choose(n)` returns a number below `n`.
pub(crate) struct Encoder<C> {
    choose: C,
    /// The dynamic table, newest entry first.
    table: VecDeque<(Vec<u8>, Vec<u8>)>,
    table_bytes: usize,
}

impl<C: FnMut(usize) -> usize> Encoder<C> {
    pub(crate) fn new(choose: C) -> Encoder<C> {
        Encoder { choose, table: VecDeque::new(), table_bytes: TABLE_BYTES_MAX }
    }

    /// Encodes a request's HEADERS frame, with `flags`, and any CONTINUATION frames.
    pub(crate) fn headers(&mut self, stream: u32, flags: u8, fields: &[(&str, &[u8])]) -> Vec<u8> {
        let mut block = Vec::new();
        if (self.choose)(16) == 15 {
            for _ in 0..=(self.choose)(2) {
                self.table_bytes = [0, 1, 42, 63, 100, 300, 4096, 4096][(self.choose)(8)];
                integer(0x20, 5, self.table_bytes, &mut block);
                self.evict();
            }
        }
        for (name, value) in fields {
            self.field(name.as_bytes(), value, &mut block);
        }
        self.frames(stream, flags, &block)
    }

    fn field(&mut self, name: &[u8], value: &[u8], block: &mut Vec<u8>) {
        let fixed = STATIC.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let dynamic = self.table.iter().map(|(name, value)| (&name[..], &value[..]));
        let entries = (1..).zip(fixed).chain((62..).zip(dynamic));
        let named: Vec<_> = entries.filter(|(_, entry)| entry.0 == name).collect();
        let equal: Vec<_> = named.iter().filter(|(_, entry)| entry.1 == value).collect();
        if !equal.is_empty() && (self.choose)(4) < 3 {
            return integer(0x80, 7, equal[(self.choose)(equal.len())].0, block);
        }
        let index = named.get((self.choose)(named.len() + 1)).map_or(0, |(index, _)| *index);
        let (pattern, bits) = [(0x40, 6), (0x40, 6), (0, 4), (0x10, 4)][(self.choose)(4)];
        integer(pattern, bits, index, block);
        if index == 0 {
            self.string(name, block);
        }
        self.string(value, block);
        if pattern == 0x40 {
            self.table.push_front((name.to_vec(), value.to_vec()));
            self.evict();
        }
    }

    fn evict(&mut self) {
        let size = |(name, value): &(Vec<u8>, Vec<u8>)| 32 + name.len() + value.len();
        while self.table.iter().map(size).sum::<usize>() > self.table_bytes {
            self.table.pop_back();
        }
    }

    fn string(&mut self, text: &[u8], block: &mut Vec<u8>) {
        let encoded = if (self.choose)(2) == 0 { huffman(text) } else { None };
        let bytes = encoded.as_deref().unwrap_or(text);
        integer(if encoded.is_some() { 0x80 } else { 0 }, 7, bytes.len(), block);
        block.extend(bytes);
    }

    fn frames(&mut self, stream: u32, mut flags: u8, mut block: &[u8]) -> Vec<u8> {
        let (mut prefix, mut padding) = (Vec::new(), Vec::new());
        if (self.choose)(4) == 3 {
            flags |= 0x8;
            padding.resize((self.choose)(256), 0);
            prefix.push(padding.len() as u8);
        }
        if (self.choose)(4) == 3 {
            flags |= 0x20;
            prefix.extend([0, 0, 0, 0, 15]);
        }
        let (mut frames, mut kind, mut cuts) = (Vec::new(), 1, (self.choose)(6).saturating_sub(2));
        loop {
            let max = block.len().min(FRAME_BYTES_MAX - prefix.len() - padding.len());
            let length = if cuts > 0 { (self.choose)(max + 1) } else { max };
            let (fragment, rest) = block.split_at(length);
            let is_last = rest.is_empty() && cuts == 0;
            flags |= if is_last { 0x4 } else { 0 };
            frames.extend(frame(kind, flags, stream, &[&prefix, fragment, &padding].concat()));
            if is_last {
                return frames;
            }
            (kind, flags, cuts, block) = (9, 0, cuts.saturating_sub(1), rest);
            (prefix, padding) = (Vec::new(), Vec::new());
        }
    }
}

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn integer(pattern: u8, bits: u32, number: usize, block: &mut Vec<u8>) {
    let prefix_max = (1 << bits) - 1;
    block.push(pattern | number.min(prefix_max) as u8);
    let Some(mut rest) = number.checked_sub(prefix_max) else { return };
    while rest >= 128 {
        block.push(128 + (rest % 128) as u8);
        rest /= 128;
    }
    block.push(rest as u8);
}

/// Huffman-encodes `text`. Returns `None` if it has a character that is not in `HUFFMAN`.
fn huffman(text: &[u8]) -> Option<Vec<u8>> {
    let (mut encoded, mut pending, mut pending_bits) = (Vec::new(), 0_usize, 0);
    for character in text {
        let (mut code, mut previous_bits) = (0, 0);
        let bits = HUFFMAN.iter().find_map(|(bits, characters)| {
            let position = characters.iter().position(|c| c == character);
            code = (code << (bits - previous_bits)) + position.unwrap_or(characters.len());
            previous_bits = *bits;
            position.map(|_| *bits)
        })?;
        (pending, pending_bits) = (pending << bits | code, pending_bits + bits);
        while pending_bits >= 8 {
            pending_bits -= 8;
            encoded.push((pending >> pending_bits) as u8);
        }
    }
    if pending_bits > 0 {
        encoded.push((pending << (8 - pending_bits)) as u8 | 0xff >> pending_bits);
    }
    Some(encoded)
}
