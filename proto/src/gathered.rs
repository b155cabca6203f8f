//! Coalesces small writes by yielding once before each write.
//!
//! HTTP/2 writes whenever a call or answer wakes it, at the cost of a system call, a packet and a
//! wake-up of the peer. A [`Gathered`] connection first lets all other ready tasks run, so their
//! messages leave in the same write. This adds no delay when nothing else is ready.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// A connection that coalesces writes.
///
/// It reports no support for vectored writes. The HTTP/2 layer then copies small messages into one
/// buffer instead of writing each with its frame header.
#[derive(Debug)]
pub struct Gathered<T> {
    inner: T,
    /// The task has yielded since the last complete write.
    yielded: bool,
}

impl<T> Gathered<T> {
    /// Wraps `inner`.
    pub fn new(inner: T) -> Self {
        Self {
            inner,
            yielded: false,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Gathered<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, into)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Gathered<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.yielded {
            self.yielded = true;
            // A task that wakes itself goes to the back of the run queue.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.inner).poll_flush(context))?;
        self.yielded = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

impl<T: Connected> Connected for Gathered<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.inner.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use super::*;

    /// Records the length of each write.
    #[derive(Default)]
    struct Written(Vec<usize>);

    impl AsyncWrite for Written {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn yields_once_per_flush() {
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let mut context = Context::from_waker(&waker);
        let mut gathered = Gathered::new(Written::default());
        for flush in 1..=3 {
            let mut write = |bytes: &[u8]| Pin::new(&mut gathered).poll_write(&mut context, bytes);
            assert!(write(b"one").is_pending());
            assert_eq!(wakes.0.load(Ordering::Relaxed), flush);
            // Another task has added data meanwhile. Further writes do not yield.
            assert!(matches!(write(b"one and two"), Poll::Ready(Ok(11))));
            assert!(matches!(write(b"three"), Poll::Ready(Ok(5))));
            assert!(Pin::new(&mut gathered).poll_flush(&mut context).is_ready());
        }
        assert_eq!(gathered.inner.0, [11, 5, 11, 5, 11, 5]);
        assert!(!gathered.is_write_vectored());
    }
}
