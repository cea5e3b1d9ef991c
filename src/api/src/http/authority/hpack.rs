//! Removes invalid `:authority` fields from HPACK header blocks (RFC 7541).
//!
//! A field may become an entry of the dynamic table, to which later blocks refer by its index,
//! counted from the newest entry. A removed field never enters the server's table, so references
//! to it are removed too, and indexes of older entries are lowered.
//!
//! Entry sizes need no tracking. Both tables have the same limit and the server's receives a
//! subset of the entries, so it never evicts one that the client's table still holds.

use http::uri::Authority;

use super::huffman;

/// The index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;
/// The index of the newest entry of the dynamic table.
const FIRST_DYNAMIC_INDEX: usize = 62;

/// Maximum encoded size of a valid authority. A DNS name has at most 253 characters.
const AUTHORITY_BYTES_MAX: usize = 1024;

/// Tracks the authority entries in a client's dynamic table. Bit `n` describes the entry at index
/// `62 + n`. The server allows the default table size of 4,096 bytes, or at most 128 entries.
#[derive(Clone, Copy, Default)]
pub(super) struct Table {
    /// Entries whose name is `:authority`.
    authorities: u128,
    /// The subset of `authorities` that was removed.
    removed: u128,
}

/// The change to make to a field.
enum Edit {
    Keep,
    Remove,
    /// Replace the index of the field or of its name.
    Reindex(usize),
}

impl Table {
    /// Returns whether the block is valid and needs no change. Updates the table only if so.
    pub(super) fn accept_unchanged(&mut self, mut block: &[u8]) -> bool {
        let mut table = *self;
        while !block.is_empty() {
            let edit = Field::parse(&mut block).map(|field| table.apply(&field));
            if !matches!(edit, Some(Edit::Keep)) {
                return false;
            }
        }
        *self = table;
        true
    }

    /// Returns the block without invalid authorities, or `None` if it is malformed. Updates the
    /// table.
    pub(super) fn rewrite(&mut self, mut block: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::with_capacity(block.len());
        while !block.is_empty() {
            let field = Field::parse(&mut block)?;
            match self.apply(&field) {
                Edit::Keep => output.extend_from_slice(field.encoded),
                Edit::Remove => {}
                Edit::Reindex(index) => {
                    put_integer(field.encoded[0], field.kind.index_bits(), index, &mut output);
                    output.extend_from_slice(field.strings);
                }
            }
        }
        Some(output)
    }

    /// Returns the edit for `field`, and records the table entry that it adds, if any.
    fn apply(&mut self, field: &Field<'_>) -> Edit {
        // 0 for a static index, and for an out-of-range index, which `h2` rejects.
        let entry = (field.index.checked_sub(FIRST_DYNAMIC_INDEX))
            .and_then(|age| 1_u128.checked_shl(u32::try_from(age).ok()?))
            .unwrap_or(0);
        let is_authority = match field.name {
            Some(name) => name.is_authority_name(),
            None => field.index == AUTHORITY_INDEX || self.authorities & entry != 0,
        };
        let is_removed = match (field.kind, field.value) {
            (Kind::SizeUpdate, _) => return Edit::Keep,
            (_, Some(value)) => is_authority && !value.is_valid_authority(),
            // The static entry has an empty value, which is invalid.
            (_, None) => field.index == AUTHORITY_INDEX || self.removed & entry != 0,
        };
        let newer_removed = if entry == 0 { 0 } else { self.removed & (entry - 1) };
        let edit = if is_removed {
            Edit::Remove
        } else if self.removed & entry != 0 {
            // A valid value that takes its name from a removed entry.
            Edit::Reindex(AUTHORITY_INDEX)
        } else if newer_removed != 0 {
            Edit::Reindex(field.index - newer_removed.count_ones() as usize)
        } else {
            Edit::Keep
        };
        if field.kind == Kind::LiteralWithIndexing {
            self.authorities = self.authorities << 1 | u128::from(is_authority);
            self.removed = self.removed << 1 | u128::from(is_removed);
        }
        edit
    }
}

/// The representations of RFC 7541, section 6.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Indexed,
    LiteralWithIndexing,
    SizeUpdate,
    /// Without indexing, or never indexed.
    Literal,
}

impl Kind {
    /// Returns the number of index bits in the first byte.
    fn index_bits(self) -> u32 {
        match self {
            Kind::Indexed => 7,
            Kind::LiteralWithIndexing => 6,
            Kind::SizeUpdate => 5,
            Kind::Literal => 4,
        }
    }
}

/// One element of a header block.
struct Field<'a> {
    kind: Kind,
    /// The index of the field or its name; 0 for a literal name. For a size update, the size.
    index: usize,
    name: Option<Literal<'a>>,
    value: Option<Literal<'a>>,
    /// The complete encoding.
    encoded: &'a [u8],
    /// The encoding after the index.
    strings: &'a [u8],
}

impl<'a> Field<'a> {
    /// Consumes one field from `block`. Returns `None` if it is malformed.
    fn parse(block: &mut &'a [u8]) -> Option<Field<'a>> {
        let start = *block;
        let kind = match *start.first()? {
            0x80.. => Kind::Indexed,
            0x40.. => Kind::LiteralWithIndexing,
            0x20.. => Kind::SizeUpdate,
            _ => Kind::Literal,
        };
        let index = get_integer(block, kind.index_bits())?;
        let after_index = *block;
        let has_value = matches!(kind, Kind::LiteralWithIndexing | Kind::Literal);
        let name = if has_value && index == 0 { Some(Literal::parse(block)?) } else { None };
        let value = if has_value { Some(Literal::parse(block)?) } else { None };
        let consumed = |from: &'a [u8]| &from[..from.len() - block.len()];
        let encoded = consumed(start);
        let strings = consumed(after_index);
        Some(Field { kind, index, name, value, encoded, strings })
    }
}

/// An encoded string literal.
#[derive(Clone, Copy)]
struct Literal<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl<'a> Literal<'a> {
    fn parse(block: &mut &'a [u8]) -> Option<Literal<'a>> {
        let is_huffman = block.first()? & 0x80 != 0;
        let length = get_integer(block, 7)?;
        Some(Literal { bytes: block.split_off(..length)?, is_huffman })
    }

    fn is_authority_name(self) -> bool {
        self.bytes == if self.is_huffman { huffman::AUTHORITY_NAME } else { b":authority" }
    }

    /// Validates with the same parser as `h2`.
    fn is_valid_authority(self) -> bool {
        let is_valid = |text: &[u8]| Authority::try_from(text).is_ok();
        if self.bytes.len() > AUTHORITY_BYTES_MAX {
            false
        } else if self.is_huffman {
            huffman::decode(self.bytes).is_some_and(|text| is_valid(&text))
        } else {
            is_valid(self.bytes)
        }
    }
}

/// Consumes an integer with a prefix of `bits` bits. Like `h2`, reads at most 5 bytes.
fn get_integer(block: &mut &[u8], bits: u32) -> Option<usize> {
    let prefix_max = (1 << bits) - 1;
    let mut number = usize::from(*block.split_off_first()?) & prefix_max;
    if number < prefix_max {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = usize::from(*block.split_off_first()?);
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Writes an integer that begins in the low `bits` bits of `first`.
fn put_integer(first: u8, bits: u32, number: usize, output: &mut Vec<u8>) {
    let prefix_max: u8 = (1 << bits) - 1;
    let Some(mut rest) = number.checked_sub(prefix_max.into()) else {
        return output.push(first & !prefix_max | number as u8);
    };
    output.push(first | prefix_max);
    while rest >= 0x80 {
        output.push(0x80 | rest as u8);
        rest >>= 7;
    }
    output.push(rest as u8);
}
