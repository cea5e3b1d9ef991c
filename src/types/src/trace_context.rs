//! Trace context, propagated between tasks and members.

/// Identifies a sampled span to other tasks and processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    pub trace: [u8; 16],
    pub span: [u8; 8],
    /// True if the span belongs to another process.
    pub is_remote: bool,
}

impl TraceContext {
    /// The encoded length.
    pub const BYTES: usize = 24;

    /// Encodes the trace id and span id for the peer protocol.
    pub fn encode(&self) -> [u8; TraceContext::BYTES] {
        let mut out = [0; TraceContext::BYTES];
        out[..16].copy_from_slice(&self.trace);
        out[16..].copy_from_slice(&self.span);
        out
    }

    /// Decodes a remote context. Returns `None` if the length is wrong or an id is zero.
    pub fn decode(bytes: &[u8]) -> Option<TraceContext> {
        let (trace, span) = bytes.split_first_chunk()?;
        let span = span.try_into().ok()?;
        let context = TraceContext { trace: *trace, span, is_remote: true };
        (context.trace != [0; 16] && context.span != [0; 8]).then_some(context)
    }

    /// Marks the span as belonging to this process.
    pub fn as_local(self) -> TraceContext {
        TraceContext { is_remote: false, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        let context = TraceContext { trace: [7; 16], span: [8; 8], is_remote: true };
        assert_eq!(TraceContext::decode(&context.encode()), Some(context));
        assert_eq!(TraceContext::decode(&context.as_local().encode()), Some(context));
    }

    #[test]
    fn rejects_invalid_encoding() {
        #[track_caller]
        fn check(bytes: &[u8]) {
            assert_eq!(TraceContext::decode(bytes), None);
        }
        check(&[]);
        check(&[1; 23]);
        check(&[1; 25]);
        check(&[0; 24]);
        check(&[[0; 16].as_slice(), &[1; 8]].concat());
        check(&[[1; 16].as_slice(), &[0; 8]].concat());
    }
}
