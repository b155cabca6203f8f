//! Gathering the writes to a connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use mete_proto::gathered::Gathered;
use tokio::io::AsyncWrite;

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
    let mut written = Written::default();
    let mut gathered = Gathered::new(&mut written);
    for flush in 1..=3 {
        let mut write = |bytes: &[u8]| Pin::new(&mut gathered).poll_write(&mut context, bytes);
        assert!(write(b"one").is_pending());
        assert_eq!(wakes.0.load(Ordering::Relaxed), flush);
        // Another task has added data meanwhile. Further writes do not yield.
        assert!(matches!(write(b"one and two"), Poll::Ready(Ok(11))));
        assert!(matches!(write(b"three"), Poll::Ready(Ok(5))));
        assert!(Pin::new(&mut gathered).poll_flush(&mut context).is_ready());
    }
    assert!(!gathered.is_write_vectored());
    assert_eq!(written.0, [11, 5, 11, 5, 11, 5]);
}
