//! RangeStream responses, read at the client's pace. Every message has keys; only the last has the
//! header, the count and `more`.

use std::{iter::Peekable, vec};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use prost::Message;
use tonic::Status;

use super::large_response::Views;
use crate::{
    grpc::offload,
    mvcc::{self, Pages},
    state_machine::View,
};
use base::proto::{
    etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader},
    mvccpb::KeyValue,
};

pub(crate) type Messages = BoxStream<'static, Result<RangeStreamResponse, Status>>;

/// A RangeStream in progress.
pub(super) struct Chunks {
    pages: Pages,
    /// The unsent keys of the current page.
    keys: Peekable<vec::IntoIter<KeyValue>>,
}

impl Chunks {
    pub(super) fn begin(view: View, request: &RangeRequest) -> Result<Chunks, mvcc::Error> {
        let pages = view.keys().pages(request)?;
        Chunks { pages, keys: Vec::new().into_iter().peekable() }.read_on(&view)
    }

    fn read_on(mut self, view: &View) -> Result<Chunks, mvcc::Error> {
        let page = view.keys().next_page(&mut self.pages)?;
        self.keys = page.into_iter().peekable();
        Ok(self)
    }

    /// Returns the header, without the fields that the gRPC layer fills in.
    pub(super) fn header(&self) -> Option<ResponseHeader> {
        self.pages.end().header
    }

    /// Returns the stream. Each message holds up to about `chunk_bytes`, and at least one key while
    /// any remain.
    pub(super) fn messages(
        self,
        header: Option<ResponseHeader>,
        views: Views,
        chunk_bytes: usize,
    ) -> Messages {
        stream::try_unfold((Some(self), views), move |(chunks, views)| async move {
            let Some(mut chunks) = chunks else { return Ok(None) };
            if chunks.keys.peek().is_none() && !chunks.pages.are_done() {
                let view = views().await?;
                chunks = offload::next_page(move || chunks.read_on(&view)).await?;
            }
            let kvs = cut(&mut chunks.keys, chunk_bytes);
            let is_last = chunks.keys.peek().is_none() && chunks.pages.are_done();
            let (rest, chunks) = match is_last {
                true => (RangeResponse { header, ..chunks.pages.end() }, None),
                false => (RangeResponse::default(), Some(chunks)),
            };
            let range_response = Some(RangeResponse { kvs, ..rest });
            Ok::<_, Status>(Some((RangeStreamResponse { range_response }, (chunks, views))))
        })
        .boxed()
    }
}

/// Takes as many keys as fit in `chunk_bytes`, and at least one.
fn cut(keys: &mut Peekable<vec::IntoIter<KeyValue>>, chunk_bytes: usize) -> Vec<KeyValue> {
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
