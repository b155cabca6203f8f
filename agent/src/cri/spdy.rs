//! A minimal SPDY/3.1 client for the runtime's exec and attach streams.
//!
//! Every containerd release speaks SPDY, and unlike its WebSocket protocol, SPDY can close stdin.
//! Incoming headers are skipped. Outgoing headers use stored zlib blocks, so nothing is compressed.

use std::io;

use prost::bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// Maximum size of the upgrade response's head.
const MAX_HEAD_LEN: usize = 16 << 10;
/// Size of one read.
const READ_SIZE: usize = 64 << 10;

const SYN_STREAM: u8 = 1;
const RESET: u8 = 3;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
/// The FIN flag.
const FIN: u8 = 1;

/// A received frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// Bytes of a stream, which may be the last.
    Data {
        stream: u32,
        bytes: Bytes,
        is_last: bool,
    },
    /// A stream was aborted.
    Reset(u32),
    /// Asks for the same frame back.
    Ping(Bytes),
    /// The peer is closing the connection.
    GoAway,
}

/// The half that is read.
#[derive(Debug)]
pub(super) struct Incoming {
    socket: OwnedReadHalf,
    bytes: BytesMut,
}

/// The half that is written.
#[derive(Debug)]
pub(super) struct Outgoing {
    socket: OwnedWriteHalf,
    /// The number of streams opened.
    streams: u32,
}

/// Upgrades a connection to the runtime's streaming URL to SPDY, with `protocol` on top.
///
/// # Errors
/// The connection failed, or the server refused the upgrade.
pub(super) async fn open(url: &str, protocol: &str) -> io::Result<(Incoming, Outgoing)> {
    let unlike = |what: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{url}: {what}"));
    let address = url
        .strip_prefix("http://")
        .ok_or_else(|| unlike("not an http URL"))?;
    let (host, path) = address
        .split_once('/')
        .ok_or_else(|| unlike("the URL has no path"))?;
    let mut socket = TcpStream::connect(host).await?;
    socket.set_nodelay(true)?;
    let request = format!(
        "POST /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\
         X-Stream-Protocol-Version: {protocol}\r\nContent-Length: 0\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    let mut bytes = BytesMut::with_capacity(READ_SIZE);
    let end = loop {
        if let Some(end) = bytes.windows(4).position(|four| four == b"\r\n\r\n") {
            break end;
        }
        if bytes.len() > MAX_HEAD_LEN || socket.read_buf(&mut bytes).await? == 0 {
            return Err(unlike("no response to the upgrade request"));
        }
    };
    let head = bytes.split_to(end.saturating_add(4));
    if !head.starts_with(b"HTTP/1.1 101") {
        let head = String::from_utf8_lossy(&head).into_owned();
        let first = head.lines().next().unwrap_or_default();
        return Err(unlike(&format!("upgrade refused: {first:?}")));
    }
    let (read, write) = socket.into_split();
    let incoming = Incoming {
        socket: read,
        bytes,
    };
    let outgoing = Outgoing {
        socket: write,
        streams: 0,
    };
    Ok((incoming, outgoing))
}

impl Incoming {
    /// The next relevant frame; `None` at the end of the connection. Cancel-safe.
    pub(super) async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            while let Some(found) = take(&mut self.bytes) {
                if let Some(frame) = found {
                    return Ok(Some(frame));
                }
            }
            self.bytes.reserve(READ_SIZE);
            if self.socket.read_buf(&mut self.bytes).await? == 0 {
                return Ok(None);
            }
        }
    }
}

/// Takes one complete frame from the buffer. The inner `None` is a frame that is ignored.
fn take(bytes: &mut BytesMut) -> Option<Option<Frame>> {
    let (first, second) = (bytes.get(..4)?, bytes.get(4..8)?);
    let number = u32::from_be_bytes(first.try_into().ok()?);
    let length = u32::from_be_bytes(second.try_into().ok()?);
    let [flags, ..] = length.to_be_bytes();
    let length = usize::try_from(length & 0x00ff_ffff).ok()?;
    let whole = length.checked_add(8)?;
    if bytes.len() < whole {
        return None;
    }
    let mut frame = bytes.split_to(whole).freeze();
    frame.advance(8);
    let is_control = number >> 31 == 1;
    if !is_control {
        return Some(Some(Frame::Data {
            stream: number,
            bytes: frame,
            is_last: flags & FIN != 0,
        }));
    }
    let [.., kind] = number.to_be_bytes();
    Some(match kind {
        RESET if frame.len() >= 4 => Some(Frame::Reset(frame.get_u32() & 0x7fff_ffff)),
        PING => Some(Frame::Ping(frame)),
        GO_AWAY => Some(Frame::GoAway),
        _ => None,
    })
}

impl Outgoing {
    /// Opens a stream and returns its id.
    pub(super) async fn begin(&mut self, headers: &[(&str, &str)]) -> io::Result<u32> {
        // Client stream ids are odd.
        let stream = self.streams.saturating_mul(2).saturating_add(1);
        let mut payload = Vec::new();
        payload.extend(stream.to_be_bytes());
        // No associated stream, priority or slot.
        payload.extend([0; 6]);
        payload.extend(pack(headers, self.streams == 0));
        self.streams = self.streams.saturating_add(1);
        self.control(SYN_STREAM, &payload).await?;
        Ok(stream)
    }

    /// Sends bytes; the last ones end this direction.
    pub(super) async fn send(
        &mut self,
        stream: u32,
        bytes: &[u8],
        is_last: bool,
    ) -> io::Result<()> {
        let mut head = Vec::with_capacity(8);
        head.extend(stream.to_be_bytes());
        head.extend(length(bytes, if is_last { FIN } else { 0 }));
        self.socket.write_all(&head).await?;
        self.socket.write_all(bytes).await
    }

    /// Replies to a ping.
    pub(super) async fn answer(&mut self, ping: &[u8]) -> io::Result<()> {
        self.control(PING, ping).await
    }

    async fn control(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let mut frame = vec![0x80, 3, 0, kind];
        frame.extend(length(payload, 0));
        frame.extend(payload);
        self.socket.write_all(&frame).await
    }
}

/// A byte of flags and three of length.
fn length(bytes: &[u8], flags: u8) -> [u8; 4] {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX) & 0x00ff_ffff;
    let [_, high, middle, low] = length.to_be_bytes();
    [flags, high, middle, low]
}

/// Encodes a header block. All blocks form one zlib stream; the empty stored block after each is a
/// sync flush.
fn pack(headers: &[(&str, &str)], is_first: bool) -> Vec<u8> {
    let mut block = Vec::new();
    let number = |number: usize, block: &mut Vec<u8>| {
        block.extend(u32::try_from(number).unwrap_or(u32::MAX).to_be_bytes());
    };
    number(headers.len(), &mut block);
    for text in headers.iter().flat_map(|(name, value)| [name, value]) {
        number(text.len(), &mut block);
        block.extend(text.as_bytes());
    }
    let mut packed = if is_first {
        vec![0x78, 0x01]
    } else {
        Vec::new()
    };
    for stored in [block.as_slice(), &[]] {
        let length = u16::try_from(stored.len()).unwrap_or(u16::MAX);
        packed.push(0);
        packed.extend(length.to_le_bytes());
        packed.extend((!length).to_le_bytes());
        packed.extend(stored);
    }
    packed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reassembles_frames_and_skips_irrelevant_ones() {
        let data = [0, 0, 0, 5, FIN, 0, 0, 2, b'o', b'k'];
        // A `SYN_REPLY`, whose headers are ignored.
        let reply = [0x80, 3, 0, 2, 0, 0, 0, 5, 0, 0, 0, 5, 9];
        let reset = [0x80, 3, 0, RESET, 0, 0, 0, 8, 0, 0, 0, 7, 0, 0, 0, 1];
        let all: Vec<u8> = [&reply[..], &data[..], &reset[..]].concat();
        for cut in 0..all.len() {
            let (first, second) = all.split_at(cut);
            let mut bytes = BytesMut::from(first);
            let mut found = Vec::new();
            while let Some(frame) = take(&mut bytes) {
                found.extend(frame);
            }
            bytes.extend_from_slice(second);
            while let Some(frame) = take(&mut bytes) {
                found.extend(frame);
            }
            let wanted = [
                Frame::Data {
                    stream: 5,
                    bytes: Bytes::from_static(b"ok"),
                    is_last: true,
                },
                Frame::Reset(7),
            ];
            assert_eq!(found, wanted, "cut at {cut}");
            assert!(bytes.is_empty());
        }
    }
}
