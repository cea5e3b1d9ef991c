//! RangeStream responses, read at the client's pace. The keys are spread over the messages; only
//! the last has the header, the count and `more`.

use std::{iter::Peekable, vec};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use prost::Message;
use tonic::Status;

use super::{
    large_response::{self, BUFFER_BYTES, OpenView},
    read_memory::ReadMemory,
};
use crate::{
    grpc::{offload, refused},
    memory::CallMemory,
};
use orrery_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader},
    mvccpb::KeyValue,
};
use orrery_state_machine::View;
use orrery_tables::mvcc::{self, Pager};

pub type RangeStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

/// A RangeStream in progress.
pub(super) struct Chunks {
    pages: Pager,
    /// The unsent keys of the current page.
    keys: Peekable<vec::IntoIter<KeyValue>>,
    memory: CallMemory,
    /// The memory that the current page needs until it is sent.
    needed_bytes: usize,
}

impl Chunks {
    pub(super) fn begin(
        view: &View,
        request: &RangeRequest,
        memory: &mut ReadMemory,
    ) -> Result<Chunks, mvcc::Error> {
        let pages = large_response::pages(view, request, memory)?;
        let keys = Vec::new().into_iter().peekable();
        let chunks = Chunks { pages, keys, memory: memory.call().clone(), needed_bytes: 0 };
        let chunks = chunks.load_page(view)?;
        if !chunks.pages.is_done() {
            memory.make_long()?;
        }
        memory.hold(chunks.needed_bytes)?;
        Ok(chunks)
    }

    fn load_page(mut self, view: &View) -> Result<Chunks, mvcc::Error> {
        let page = view.keys().next_page(&mut self.pages)?;
        let bytes: usize = page.iter().map(mvcc::size_in_memory).sum();
        // The page, its encoding, and that of the previous one.
        self.needed_bytes = if self.pages.is_done() { 2 * bytes } else { 3 * bytes + BUFFER_BYTES };
        self.keys = page.into_iter().peekable();
        Ok(self)
    }

    /// Returns the header, without the fields that the gRPC layer fills in.
    pub(super) fn header(&self) -> Option<ResponseHeader> {
        self.pages.summary().header
    }

    /// Returns the stream. Each message holds up to about `chunk_bytes`, and at least one key while
    /// any remain.
    pub(super) fn into_stream(
        self,
        header: Option<ResponseHeader>,
        views: OpenView,
        chunk_bytes: usize,
    ) -> RangeStream {
        stream::try_unfold((Some(self), views), move |(chunks, views)| async move {
            let Some(mut chunks) = chunks else { return Ok(None) };
            if chunks.keys.peek().is_none() && !chunks.pages.is_done() {
                let view = views().await?;
                chunks = offload::next_page(move || chunks.load_page(&view)).await?;
                if chunks.needed_bytes > chunks.memory.reserved() {
                    chunks.memory.reserve(chunks.needed_bytes).await.map_err(refused)?;
                }
            }
            let kvs = take_chunk(&mut chunks.keys, chunk_bytes);
            let is_last = chunks.keys.peek().is_none() && chunks.pages.is_done();
            let (rest, chunks) = if is_last {
                (RangeResponse { header, ..chunks.pages.summary() }, None)
            } else {
                (RangeResponse::default(), Some(chunks))
            };
            let range_response = Some(RangeResponse { kvs, ..rest });
            Ok::<_, Status>(Some((RangeStreamResponse { range_response }, (chunks, views))))
        })
        .boxed()
    }
}

/// Takes as many keys as fit in `chunk_bytes`, and at least one.
fn take_chunk(keys: &mut Peekable<vec::IntoIter<KeyValue>>, chunk_bytes: usize) -> Vec<KeyValue> {
    let mut kvs: Vec<KeyValue> = keys.next().into_iter().collect();
    let mut size = kvs.iter().map(Message::encoded_len).sum::<usize>();
    while let Some(next) = keys.peek()
        && size + next.encoded_len() <= chunk_bytes
    {
        size += next.encoded_len();
        kvs.extend(keys.next());
    }
    kvs
}
