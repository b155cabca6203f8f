//! Unary ttrpc over NRI's multiplexed socket, from the plugin's side.
//!
//! ```text
//! chunk:    channel (u32)  length (u32)  a piece of that channel's byte stream
//! message:  length (u32)  stream (u32)  type (u8)  flags (u8)  protobuf
//! ```
//!
//! Integers are big-endian. The plugin is the server on one channel and the client on the other.

use std::io;

use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use crate::kubelet::generated::nri::v1::{Request, Response, Status};

const PLUGIN_CHANNEL: u32 = 1;
const RUNTIME_CHANNEL: u32 = 2;
const REQUEST: u8 = 1;
const RESPONSE: u8 = 2;
const HEADER_LEN: usize = 10;
const MAX_LEN: usize = (4 << 20) + HEADER_LEN;

pub(super) struct Connection {
    socket: BufReader<UnixStream>,
    /// Bytes of the plugin's channel that do not form a message yet.
    received: Vec<u8>,
}

impl Connection {
    pub(super) fn new(socket: UnixStream) -> Self {
        Self {
            socket: BufReader::new(socket),
            received: Vec::new(),
        }
    }

    /// Makes the plugin's only call. Its reply is dropped: the runtime's calls show the success.
    pub(super) async fn register(&mut self, request: &Request) -> io::Result<()> {
        self.send(RUNTIME_CHANNEL, 1, REQUEST, request).await
    }

    /// The runtime's next call, with its stream id.
    pub(super) async fn next(&mut self) -> io::Result<(u32, Request)> {
        loop {
            if let ([length, stream, ..], _) = self.received.as_chunks::<4>() {
                let end = HEADER_LEN + checked(u32::from_be_bytes(*length))?;
                if let Some(body) = self.received.get(HEADER_LEN..end) {
                    let call = (u32::from_be_bytes(*stream), Request::decode(body)?);
                    self.received.drain(..end);
                    return Ok(call);
                }
            }
            let channel = self.socket.read_u32().await?;
            let mut chunk = vec![0; checked(self.socket.read_u32().await?)?];
            self.socket.read_exact(&mut chunk).await?;
            if channel == PLUGIN_CHANNEL {
                self.received.extend(chunk);
            }
        }
    }

    pub(super) async fn reply(
        &mut self,
        stream: u32,
        result: Result<Vec<u8>, String>,
    ) -> io::Result<()> {
        let code = tonic::Code::FailedPrecondition.into();
        let (status, payload) = match result {
            Ok(payload) => (Status::default(), payload),
            Err(message) => (Status { code, message }, Vec::new()),
        };
        let response = Response {
            status: Some(status),
            payload,
        };
        self.send(PLUGIN_CHANNEL, stream, RESPONSE, &response).await
    }

    async fn send(
        &mut self,
        channel: u32,
        stream: u32,
        kind: u8,
        message: &impl Message,
    ) -> io::Result<()> {
        let body = message.encode_to_vec();
        let length = |extra| u32::try_from(body.len() + extra).map_err(io::Error::other);
        let words = [channel, length(HEADER_LEN)?, length(0)?, stream].map(u32::to_be_bytes);
        self.socket
            .write_all(&[words.as_flattened(), &[kind, 0], &body].concat())
            .await
    }
}

fn checked(length: u32) -> io::Result<usize> {
    let valid = usize::try_from(length).ok().filter(|it| *it <= MAX_LEN);
    valid.ok_or_else(|| io::Error::other(format!("a message of {length} bytes is too long")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reassembles_and_bounds_calls() {
        let (ours, mut peer_end) = UnixStream::pair().expect("sockets");
        for byte in [0, 0, 0, 3, 0, 0, 0, 7, REQUEST, 0, 0x12, 1, b'M'] {
            for channel in [1, 2] {
                peer_end
                    .write_all(&[0, 0, 0, channel, 0, 0, 0, 1, byte])
                    .await
                    .expect("open");
            }
        }
        peer_end.write_all(&[0xff; 8]).await.expect("open");
        let mut connection = Connection::new(ours);
        let (stream, request) = connection.next().await.expect("a call");
        assert_eq!((stream, request.method.as_str()), (7, "M"));
        connection.next().await.expect_err("too long");
    }
}
