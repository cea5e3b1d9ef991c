//! Byte-level tests of the filter. End-to-end tests are in `tests/processes/gateway/authority.rs`.

use super::*;

const DATA: u8 = 0;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    Head { length: payload.len(), kind, flags, stream: 1 }.write(&mut bytes);
    [&bytes, payload].concat()
}

/// Builds the bytes of a connection with one request per header block.
fn connection(blocks: &[&[u8]]) -> Vec<u8> {
    let request = |block: &&[u8]| [frame(HEADERS, END_HEADERS, block), frame(DATA, 1, &[1; 20])];
    [PREFACE.to_vec(), blocks.iter().flat_map(request).flatten().collect()].concat()
}

/// Filters `input` in chunks of `size` bytes and returns the output.
fn filtered(input: &[u8], size: usize) -> Vec<u8> {
    let (mut filter, mut output) = (AuthorityFilter::default(), Vec::new());
    for chunk in input.chunks(size) {
        output.extend(&chunk[..filter.filter(chunk)]);
        while !filter.output.is_empty() {
            let mut space = [0; 70];
            let mut buffer = ReadBuf::new(&mut space);
            filter.read(&mut buffer);
            output.extend(buffer.filled());
        }
    }
    output
}

#[track_caller]
fn check(input: &[u8], expected: &[u8]) {
    for size in (1..40).chain([input.len()]) {
        assert_eq!(filtered(input, size), expected, "chunks of {size}");
    }
}

#[track_caller]
fn check_blocks(input: &[&[u8]], expected: &[&[u8]]) {
    check(&connection(input), &connection(expected));
}

#[test]
fn removes_invalid_authority_in_every_representation() {
    for field in [
        &b"\x81"[..],
        b"\x01\x00",
        b"\x41\x80",
        b"\x01\x08http://a",
        b"\x11\x07a:1,b:2",
        b"\x41\x05a%2Fb",
        b"\x41\x02\xff\xfe",
        b"\x40\x0a:authority\x01#",
        b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x01#",
        // `https://www.example.com`, from RFC 7541.
        b"\x41\x91\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\x82\xae\x43\xd3",
    ] {
        check_blocks(&[b"\x82", &[b"\x83", field, b"\x86"].concat()], &[b"\x82", b"\x83\x86"]);
    }
}

#[test]
fn reindexes_after_removed_entry() {
    // The client's table becomes 62 `c: d`, 63 `:authority: #`, 64 `a: b`.
    let first = b"\x40\x01a\x01b\x41\x01#\x40\x01c\x01d";
    let first_kept = b"\x40\x01a\x01b\x40\x01c\x01d";
    let then =
        |input: &[u8], expected: &[u8]| check_blocks(&[first, input], &[first_kept, expected]);
    then(b"\xbe\xbf\xc0", b"\xbe\xbf");
    then(b"\x0f\x31\x01x", b"\x0f\x30\x01x");
    then(b"\x7f\x01\x01x\xbe\xc1", b"\x7f\x00\x01x\xbe\xc0");
    // The name of the removed entry, with a valid and an invalid value.
    then(b"\x7f\x00\x01h\xbe", b"\x41\x01h\xbe");
    then(b"\x7f\x00\x01?\xbe\xbf", b"\xbe");
    // Table size updates (1, 63 and 64) are not treated as indexes.
    then(b"\x21\x3f\x20\x3f\x21", b"\x21\x3f\x20\x3f\x21");
}

#[test]
fn valid_requests_are_not_copied() {
    let host = b"\x83\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
    let input = connection(&[host, b"\x83\xbe", b"\x01\x0a[::1]:2379", b"\x83"]);
    assert_eq!(AuthorityFilter::default().filter(&input), input.len());
    check(&input, &input);
}

#[test]
fn joins_continuations_and_keeps_priority() {
    let input = [
        PREFACE,
        &frame(HEADERS, PADDED | PRIORITY | 1, b"\x02\0\0\0\0\x09\x83\x41\x03a\0\0"),
        &frame(CONTINUATION, 0, b""),
        &frame(CONTINUATION, END_HEADERS, b"/b\x86"),
    ];
    let expected = frame(HEADERS, END_HEADERS | PRIORITY | 1, b"\0\0\0\0\x09\x83\x86");
    check(&input.concat(), &[PREFACE, &expected].concat());
}

#[test]
fn splits_large_block_at_max_frame_size() {
    let full = [0x83; FRAME_BYTES_MAX];
    let frames = |last: &[u8]| {
        [PREFACE, &frame(HEADERS, 1, &full), &frame(CONTINUATION, END_HEADERS, last)].concat()
    };
    assert!(filtered(&frames(b"\x81\x86"), 1000) == frames(b"\x86"));
}

#[test]
fn malformed_or_oversized_block_closes_connection() {
    let open = frame(HEADERS, 0, b"\x83");
    for frames in [
        frame(HEADERS, END_HEADERS, b"\x41\x05a"),
        frame(HEADERS, END_HEADERS, b"\xff\xff\xff\xff\xff\x01"),
        frame(HEADERS, END_HEADERS | PADDED, b"\x02\x83"),
        frame(HEADERS, END_HEADERS | PRIORITY, b"\x83"),
        [open.clone(), frame(DATA, 0, b"")].concat(),
        [&open[..], b"\0\0\0\x09\x04\0\0\0\x03"].concat(),
        [open.clone(), frame(CONTINUATION, 0, b"").repeat(BLOCK_BYTES_MAX / 9)].concat(),
        b"\xff\xff\xff\x01\x04\0\0\0\x01".to_vec(),
    ] {
        let output = filtered(&[PREFACE, &frames].concat(), 4096);
        assert!(output.starts_with(&[PREFACE, b"\0\0\0\x09\x04\0\0\0\0"].concat()));
    }
}

#[test]
fn other_protocols_bypass_filter() {
    for text in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"PRI * HTTP/2.0\r\n\r\nSX\0\0\x01\x01\x04"] {
        check(text, text);
        let mut filter = AuthorityFilter::default();
        assert_eq!(filter.filter(text), text.len());
        assert!(filter.is_finished());
    }
}

#[test]
fn decodes_rfc_huffman_examples() {
    let decoded = |bytes: &[u8]| huffman::decode(bytes).map(|s| String::from_utf8(s).unwrap());
    assert_eq!(decoded(huffman::AUTHORITY_NAME).unwrap(), ":authority");
    assert_eq!(decoded(b"\xa8\xeb\x10\x64\x9c\xbf").unwrap(), "no-cache");
    assert_eq!(decoded(b"\xff\xdf").unwrap(), "[");
    assert_eq!(decoded(b"\xff\xef").unwrap(), "~");
    assert_eq!(decoded(b"\xff\xf3"), None, "`^` has 14 bits");
    assert_eq!(decoded(b"\x18"), None, "padded with zeros");
    assert_eq!(decoded(b"\x1f\xff"), None, "too much padding");
}
