//! Encodes watch responses as gRPC messages, in small chunks.
//!
//! tonic would copy each whole response into a buffer of its stream, and keep that buffer. Here a
//! stream holds only shared events, and reads deferred previous versions at its client's pace.

use std::{
    collections::VecDeque,
    mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, Bytes};
use futures::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use prost::{Message, encoding};

use super::{
    WatchHub, event_batch::prev_field, history::History, pinned_view::PinnedView,
    watcher::EVENTS_FIELD,
};
use orrery_proto::{SharedEvent, etcdserverpb::WatchResponse, mvccpb::Event};
use orrery_storage::off_thread;
use orrery_tables::mvcc;

/// The connection holds two chunks of a stalled stream.
const CHUNK_BYTES: usize = 32 << 10;

/// Size of the deferred previous versions that are read together.
const READ_BYTES: usize = 128 << 10;

/// Why a stream ends, possibly within a message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    #[error("the watch stream was not read, and was closed to free memory")]
    Evicted,
    #[error("previous versions were compacted while they were sent")]
    Compacted,
    #[error("a response of {0} bytes is too large")]
    TooLarge(usize),
    #[error("{0}")]
    Read(#[from] mvcc::Error),
}

struct Encoder<E> {
    hub: WatchHub,
    responses: BoxStream<'static, Result<WatchResponse, E>>,
    /// The unsent events of the current response, and the bytes of the first that are sent.
    events: VecDeque<SharedEvent>,
    offset: usize,
    /// Yields replacements for the first of `events`.
    read: Option<BoxFuture<'static, Result<Vec<SharedEvent>, EncodeError>>>,
    /// Follows the chunk that was filled before it.
    error: Option<E>,
}

impl WatchHub {
    /// Returns the body of a gRPC stream with `responses`. It must not be polled after an error.
    pub fn encode<E: From<EncodeError> + Send + Unpin + 'static>(
        &self,
        responses: BoxStream<'static, Result<WatchResponse, E>>,
    ) -> BoxStream<'static, Result<Bytes, E>> {
        let hub = self.clone();
        let events = VecDeque::new();
        let encoder = Encoder { hub, responses, events, offset: 0, read: None, error: None };
        self.evictable(encoder.boxed(), || Err(EncodeError::Evicted.into())).boxed()
    }

    /// Returns `events` with their deferred fields.
    async fn complete(self, events: Vec<SharedEvent>) -> Result<Vec<SharedEvent>, EncodeError> {
        let permit = self.clone().send_permit().await;
        off_thread(move || {
            let _permit = permit;
            let view = (self.inner.open)()?;
            let complete = |event: SharedEvent| {
                if event.deferred_bytes() == 0 {
                    return Ok(event);
                }
                let pinned = event.source().and_then(PinnedView::get);
                let view = pinned.as_deref().map_or(view.as_ref(), |view| view as &dyn History);
                let prev = prev_field(view, &event, None)?;
                if prev.encoded_len() != event.deferred_bytes() {
                    return Err(EncodeError::Compacted);
                }
                Ok(SharedEvent::new(Event { prev_kv: prev.prev_kv, ..Event::clone(&event) }))
            };
            events.into_iter().map(complete).collect()
        })
        .await
    }
}

impl<E: From<EncodeError>> Encoder<E> {
    /// Fills `chunk` until it is full or the responses end.
    fn poll_fill(&mut self, chunk: &mut Vec<u8>, context: &mut Context<'_>) -> Poll<Result<(), E>> {
        let is_continued = !self.events.is_empty();
        while chunk.len() < CHUNK_BYTES {
            if let Some(read) = &mut self.read {
                let complete = ready!(read.poll_unpin(context))?;
                self.events.iter_mut().zip(complete).for_each(|(old, new)| *old = new);
                self.read = None;
            }
            let Some(event) = self.events.front() else {
                self.events = VecDeque::new();
                // A stream can be aborted only if a chunk ends between messages.
                if is_continued {
                    break;
                }
                let Some(response) = ready!(self.responses.poll_next_unpin(context)) else { break };
                self.begin(response?, chunk)?;
                continue;
            };
            match event.deferred_bytes() {
                0 => self.write_event(chunk),
                // After a chunk, the stream may not be polled again while it waits for a permit.
                _ if !chunk.is_empty() => break,
                _ => self.start_read(),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the message's prefix and all fields but the events, which come last.
    fn begin(
        &mut self,
        mut response: WatchResponse,
        chunk: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        let bytes = response.encoded_len();
        let length = u32::try_from(bytes).map_err(|_| EncodeError::TooLarge(bytes))?;
        self.events = mem::take(&mut response.events).into();
        chunk.reserve((bytes + 5).min(CHUNK_BYTES - chunk.len()));
        chunk.put_u8(0);
        chunk.put_u32(length);
        response.encode_raw(chunk);
        Ok(())
    }

    /// Writes at least one more byte of the first event.
    fn write_event(&mut self, chunk: &mut Vec<u8>) {
        let rest = &self.events[0].encoded()[self.offset..];
        if self.offset == 0 {
            encoding::encode_key(EVENTS_FIELD, encoding::WireType::LengthDelimited, chunk);
            encoding::encode_varint(rest.len() as u64, chunk);
        }
        let bytes = rest.len().min(CHUNK_BYTES.saturating_sub(chunk.len()).max(1));
        chunk.extend_from_slice(&rest[..bytes]);
        self.offset += bytes;
        if bytes == rest.len() {
            self.events.pop_front();
            self.offset = 0;
        }
    }

    fn start_read(&mut self) {
        let mut total = 0;
        let fits = |event: &&SharedEvent| {
            total += event.encoded_len();
            total - event.encoded_len() < READ_BYTES
        };
        let events = self.events.iter().take_while(fits).cloned().collect();
        self.read = Some(self.hub.clone().complete(events).boxed());
    }
}

impl<E: From<EncodeError> + Unpin> Stream for Encoder<E> {
    type Item = Result<Bytes, E>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut chunk = Vec::new();
        if self.error.is_none() {
            match self.poll_fill(&mut chunk, context) {
                Poll::Pending if chunk.is_empty() => return Poll::Pending,
                Poll::Pending => {}
                Poll::Ready(result) => self.error = result.err(),
            }
        }
        Poll::Ready(if chunk.is_empty() {
            self.error.take().map(Err)
        } else {
            Some(Ok(chunk.into()))
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::{TryStreamExt, stream};

    use super::*;
    use crate::memory::MemStore;

    /// Returns the response for a deletion of large values: complete, and partly deferred.
    fn deletion(store: &MemStore) -> [WatchResponse; 2] {
        let (keys, value) = (["a", "b", "c", "d"], "v".repeat(100_000));
        store.write(&keys.map(|key| (key, Some(&*value))));
        let [mut whole, mut deferred] = [7; 2].map(|id| crate::watcher::response(id, None));
        for event in store.write(&keys.map(|key| (key, None))).unwrap().events.to_vec() {
            let prev = prev_field(&*store.state(), &event, None).unwrap();
            let view = PinnedView::new(store.state().share());
            deferred
                .events
                .push(SharedEvent::new(event.clone()).with_deferred(prev.encoded_len(), view));
            whole.events.push(SharedEvent::new(Event { prev_kv: prev.prev_kv, ..event }));
        }
        deferred.events[1] = whole.events[1].clone();
        [whole, deferred]
    }

    async fn encode(store: &MemStore, all: [WatchResponse; 2]) -> Result<Vec<Bytes>, EncodeError> {
        store.hub().encode(stream::iter(all.map(Ok)).boxed()).try_collect().await
    }

    #[tokio::test]
    async fn small_chunks_add_up_to_the_whole_messages() {
        let store = MemStore::default();
        let responses = deletion(&store);
        let message = responses[0].encode_to_vec();
        let chunks = encode(&store, responses).await.unwrap();
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        assert!(chunks.concat() == framed.repeat(2));
        assert!(chunks.iter().all(|chunk| chunk.len() < CHUNK_BYTES + 64));
    }

    #[tokio::test(start_paused = true)]
    async fn deferred_versions_outlast_a_compaction_for_a_minute() {
        let store = MemStore::default();
        let responses = deletion(&store);
        store.compact(store.hub().head());
        encode(&store, responses.clone()).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(61)).await;
        assert_eq!(encode(&store, responses).await, Err(EncodeError::Compacted));
    }
}
