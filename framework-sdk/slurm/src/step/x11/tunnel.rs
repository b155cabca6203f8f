//! Carries several connections over the link between `srun` and a helper. Both ends work alike.
//!
//! Each connection has its own window, so a stalled one delays neither the others nor a signal.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use mete_jobs::step_helper::CHUNK_BYTES;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Semaphore, mpsc};

/// How many chunks of a connection may be in flight in each direction.
const WINDOW: usize = 32;

/// Each names a connection.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::step) enum Message {
    /// With the first chunk.
    Open(u64),
    Data(u64),
    /// One chunk has been written.
    Taken(u64),
    Close(u64),
}

struct Connection {
    received: mpsc::Sender<Vec<u8>>,
    window: Arc<Semaphore>,
}

type Transmit = dyn Fn(Message, &[u8]) + Send + Sync;

#[derive(Clone)]
pub(in crate::step) struct Tunnel {
    connections: Arc<Mutex<HashMap<u64, Connection>>>,
    send: Arc<Transmit>,
}

impl Tunnel {
    pub(super) fn new(send: impl Fn(Message, &[u8]) + Send + Sync + 'static) -> Self {
        Self {
            connections: Arc::default(),
            send: Arc::new(send),
        }
    }

    /// Starts a connection at both ends. The helper has one thread, so no answer arrives in between.
    pub(super) fn open<S: AsyncRead + AsyncWrite + Send>(
        &self,
        id: u64,
        first: &[u8],
        stream: impl Future<Output = io::Result<S>> + Send + 'static,
    ) {
        (self.send)(Message::Open(id), first);
        self.attach(id, stream);
    }

    /// Copies between a stream and the other end, until either closes.
    pub(super) fn attach<S: AsyncRead + AsyncWrite + Send>(
        &self,
        id: u64,
        stream: impl Future<Output = io::Result<S>> + Send + 'static,
    ) {
        // The chunk of `Open` is outside the window.
        let (received, mut chunks) = mpsc::channel::<Vec<u8>>(WINDOW + 1);
        let (window, send) = (Arc::new(Semaphore::new(WINDOW)), Arc::clone(&self.send));
        let connection = Connection {
            received,
            window: Arc::clone(&window),
        };
        self.connections.lock().insert(id, connection);
        // Dropping the tunnel must end its connections.
        let connections = Arc::downgrade(&self.connections);
        mete_client::spawn(async move {
            if let Ok(stream) = stream.await {
                let (mut reader, mut writer) = tokio::io::split(stream);
                let outwards = async {
                    let mut buffer = vec![0; CHUNK_BYTES];
                    while let Ok(length @ 1..) = reader.read(&mut buffer).await
                        && let Ok(permit) = window.acquire().await
                    {
                        permit.forget();
                        send(Message::Data(id), &buffer[..length]);
                    }
                };
                let inwards = async {
                    while let Some(chunk) = chunks.recv().await
                        && writer.write_all(&chunk).await.is_ok()
                    {
                        send(Message::Taken(id), &[]);
                    }
                };
                tokio::select! {
                    () = outwards => {}
                    () = inwards => {}
                }
            }
            drop(connections.upgrade().map(|it| it.lock().remove(&id)));
            send(Message::Close(id), &[]);
        });
    }

    /// Handles a message from the other end.
    pub(in crate::step) fn receive(&self, message: Message, bytes: Vec<u8>) {
        let (Message::Open(id) | Message::Data(id) | Message::Taken(id) | Message::Close(id)) =
            message;
        let mut connections = self.connections.lock();
        let goes_on = connections.get(&id).is_some_and(|it| match message {
            Message::Open(_) | Message::Data(_) => it.received.try_send(bytes).is_ok(),
            Message::Taken(_) => {
                it.window.add_permits(1);
                true
            }
            Message::Close(_) => false,
        });
        if !goes_on {
            connections.remove(&id);
        }
    }
}
