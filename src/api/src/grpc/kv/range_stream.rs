//! RangeStream responses, read at the client's pace. The keys are spread over the messages; only
//! the last has the header, the count and `more`.

use std::{iter::Peekable, vec};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use prost::Message;
use tonic::Status;

use super::large_response::{OpenView, reserve};
use crate::grpc::offload;
use orrery_memory::Reservation;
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
    /// The size of the largest page so far, and the memory reserved for it.
    memory: Option<(usize, Reservation)>,
}

impl Chunks {
    pub(super) fn begin(view: View, request: &RangeRequest) -> Result<Chunks, mvcc::Error> {
        let pages = view.keys().pages(request)?;
        Chunks { pages, keys: Vec::new().into_iter().peekable(), memory: None }.load_page(&view)
    }

    fn load_page(mut self, view: &View) -> Result<Chunks, mvcc::Error> {
        let page = view.keys().next_page(&mut self.pages)?;
        let bytes = page.iter().map(mvcc::size_in_memory).sum();
        if !self.pages.is_done() && self.memory.as_ref().is_none_or(|(size, _)| bytes > *size) {
            self.memory = None;
            // tonic's encoder keeps a buffer of one more page.
            self.memory = Some((bytes, reserve(bytes, bytes)?));
        }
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
