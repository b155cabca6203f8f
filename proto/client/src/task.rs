//! Starts tokio tasks.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Does the same as [`tokio::spawn`], which compiles four copies of its task for each type of
/// future. Boxed futures share theirs.
#[track_caller]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
    tokio::spawn(task)
}
