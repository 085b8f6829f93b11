//! A stream that its creator can revoke from the task that polls it.

use std::sync::Arc;
use std::task::Poll;

use futures::channel::oneshot;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;

/// Dropping it drops the inner stream, after any poll in progress, and ends the outer one.
pub(super) struct RevokeOnDrop<T> {
    inner: Arc<Mutex<Option<BoxStream<'static, T>>>>,
    _wake: oneshot::Sender<()>,
}

impl<T> Drop for RevokeOnDrop<T> {
    fn drop(&mut self) {
        self.inner.lock().take();
    }
}

/// Returns a stream that yields the items of `stream` for as long as the guard exists.
pub(super) fn revocable<T: 'static>(
    stream: BoxStream<'static, T>,
) -> (impl Stream<Item = T> + Send + 'static, RevokeOnDrop<T>) {
    let (wake, revoked) = oneshot::channel();
    let inner = Arc::new(Mutex::new(Some(stream)));
    let guard = RevokeOnDrop { inner: inner.clone(), _wake: wake };
    let outer = futures::stream::poll_fn(move |context| {
        inner.lock().as_mut().map_or(Poll::Ready(None), |stream| stream.poll_next_unpin(context))
    });
    (outer.take_until(revoked), guard)
}
