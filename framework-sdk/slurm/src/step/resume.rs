//! A byte stream between `srun` and a helper that outlasts its connections.
//!
//! Each side keeps what it has sent until the other acknowledges it. A connection begins with the
//! number of bytes that each side has received so far, and continues from there in segments.

use std::io;

use mete_jobs::step_helper::CHUNK_BYTES;
use prost::bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::watch;

/// Writers wait while this much is unacknowledged.
const WINDOW_BYTES: usize = 512 << 10;
const ACKNOWLEDGE_BYTES: u64 = 64 << 10;

/// The first byte of a segment. Data has a length and bytes, and an acknowledgement a count.
const DATA: u8 = 0;
const ACKNOWLEDGEMENT: u8 = 1;
const CLOSE: u8 = 2;

/// Instead of a connection's first number: the stream is closed.
const ABANDONED: u64 = u64::MAX;

/// One side of the stream.
pub(super) struct Channel {
    outgoing: Outgoing,
    incoming: DuplexStream,
    received: watch::Sender<u64>,
}

struct Outgoing {
    from: DuplexStream,
    unacknowledged: BytesMut,
    /// The position of `unacknowledged` in the stream.
    start: u64,
    has_ended: bool,
}

impl Channel {
    /// Also returns the ends that its user writes and reads. Dropping the first closes the stream.
    pub(super) fn new() -> (Self, DuplexStream, DuplexStream) {
        let ((writer, from), (incoming, reader)) = (duplex(CHUNK_BYTES), duplex(CHUNK_BYTES));
        let outgoing = Outgoing {
            from,
            unacknowledged: BytesMut::new(),
            start: 0,
            has_ended: false,
        };
        let received = watch::Sender::new(0);
        let channel = Self {
            outgoing,
            incoming,
            received,
        };
        (channel, writer, reader)
    }

    /// Uses one connection until the peer closes the stream. After an error or a cancellation, the
    /// next connection loses and repeats nothing.
    pub(super) async fn run(
        &mut self,
        mut writer: impl AsyncWrite + Unpin,
        mut reader: impl AsyncRead + Unpin,
    ) -> io::Result<()> {
        let received = *self.received.borrow();
        writer.write_u64(received).await?;
        let acknowledged = match reader.read_u64().await? {
            ABANDONED => return Ok(()),
            position => watch::Sender::new(position),
        };
        let sending =
            (self.outgoing).send(writer, acknowledged.subscribe(), self.received.subscribe());
        // The peer's last segments can still be read after it has stopped reading.
        let sending = async {
            match sending.await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error),
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            result = receive(reader, &mut self.incoming, &acknowledged, &self.received) => result,
            result = sending => result,
        }
    }
}

/// Closes the stream for a side that has died, and waits until the peer has noticed.
pub(super) async fn close(
    mut writer: impl AsyncWrite + Unpin,
    mut reader: impl AsyncRead + Unpin,
) -> io::Result<()> {
    writer.write_u64(ABANDONED).await?;
    tokio::io::copy(&mut reader, &mut tokio::io::sink())
        .await
        .map(drop)
}

async fn receive(
    mut reader: impl AsyncRead + Unpin,
    to: &mut DuplexStream,
    acknowledged: &watch::Sender<u64>,
    received: &watch::Sender<u64>,
) -> io::Result<()> {
    loop {
        match reader.read_u8().await? {
            DATA => {
                let mut bytes = vec![0; reader.read_u16().await?.into()];
                reader.read_exact(&mut bytes).await?;
                let mut rest = bytes.as_slice();
                while !rest.is_empty() {
                    // Without a reader, the bytes are dropped.
                    let length = to.write(rest).await.unwrap_or(rest.len());
                    rest.advance(length);
                    received.send_modify(|count| *count += length as u64);
                }
            }
            ACKNOWLEDGEMENT => drop(acknowledged.send_replace(reader.read_u64().await?)),
            CLOSE => return Ok(()),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

impl Outgoing {
    /// The index in the buffer of a position in the stream.
    fn index(&self, position: u64) -> io::Result<usize> {
        let index = position
            .checked_sub(self.start)
            .and_then(|it| it.try_into().ok());
        let index = index.filter(|it| *it <= self.unacknowledged.len());
        index.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    async fn send(
        &mut self,
        mut writer: impl AsyncWrite + Unpin,
        mut acknowledged: watch::Receiver<u64>,
        mut received: watch::Receiver<u64>,
    ) -> io::Result<()> {
        let (mut sent, mut reported) = (*acknowledged.borrow(), *received.borrow());
        let (mut buffer, mut has_closed) = (vec![0; CHUNK_BYTES], false);
        loop {
            let (position, count) = (
                *acknowledged.borrow_and_update(),
                *received.borrow_and_update(),
            );
            self.unacknowledged.advance(self.index(position)?);
            self.start = position;
            let unsent = &self.unacknowledged[self.index(sent)?..];
            if count - reported >= ACKNOWLEDGE_BYTES {
                reported = count;
                let segment = [&[ACKNOWLEDGEMENT][..], &count.to_be_bytes()].concat();
                writer.write_all(&segment).await?;
            } else if let Some(chunk) = unsent.chunks(CHUNK_BYTES).next() {
                let length = u16::try_from(chunk.len()).map_err(io::Error::other)?;
                writer
                    .write_all(&[&[DATA][..], &length.to_be_bytes(), chunk].concat())
                    .await?;
                sent += u64::from(length);
            } else if self.has_ended && !has_closed {
                writer.write_u8(CLOSE).await?;
                has_closed = true;
            } else {
                let has_room = !self.has_ended && self.unacknowledged.len() < WINDOW_BYTES;
                tokio::select! {
                    _ = acknowledged.changed() => {}
                    _ = received.changed() => {}
                    length = self.from.read(&mut buffer), if has_room => {
                        let length = length?;
                        self.unacknowledged.extend_from_slice(&buffer[..length]);
                        self.has_ended = length == 0;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::split;

    use super::*;

    #[tokio::test]
    async fn survives_cuts_at_any_byte() {
        let data: Vec<u8> = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
        let (mut sender, mut input, _) = Channel::new();
        let (mut receiver, _open, mut output) = Channel::new();
        let writing = async {
            input.write_all(&data).await.expect("written");
            drop(input);
        };
        let connecting = async {
            for limit in (0..).map(|round| round * round * 31) {
                let (near, far) = duplex(1000);
                let ((near_in, near_out), (far_in, far_out)) = (split(near), split(far));
                tokio::select! {
                    _ = sender.run(near_out, near_in) => {}
                    result = receiver.run(far_out, far_in.take(limit)) => if result.is_ok() {
                        assert!(limit > 10 * 10 * 31, "the stream was never cut");
                        break;
                    }
                }
            }
            drop(receiver);
        };
        let mut copy = Vec::new();
        let (.., read) = tokio::join!(writing, connecting, output.read_to_end(&mut copy));
        assert_eq!(read.expect("read"), data.len());
        assert!(copy == data);
    }
}
