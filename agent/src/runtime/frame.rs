//! Message framing between agent and shim: a 32-bit big-endian length, then a protobuf message.
//! File descriptors may accompany a frame's first byte.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use prost::Message;
use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The maximum message size.
pub const MAX_BYTES: usize = 64 << 10;

/// The maximum descriptors per frame.
pub const MAX_DESCRIPTORS: usize = 4;

/// Encodes a length-prefixed message.
///
/// # Errors
/// The message is too large.
pub fn encode<M: Message>(message: &M) -> io::Result<Vec<u8>> {
    let size = message.encoded_len();
    if size > MAX_BYTES {
        let text = format!(
            "a message of {size} bytes is too large for a shim; the maximum is {MAX_BYTES}"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    let mut bytes = Vec::with_capacity(size + 4);
    bytes.extend(u32::try_from(size).map_err(io::Error::other)?.to_be_bytes());
    message.encode(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

/// Sends as much of `bytes` as fits, with the descriptors, and returns the number of bytes sent.
///
/// # Errors
/// As write(2): `WouldBlock` if the buffer is full.
pub fn send_with(
    socket: impl AsFd,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<usize> {
    let mut buffer = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut buffer);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        let text = format!(
            "cannot send {} descriptors; the maximum is {MAX_DESCRIPTORS}",
            descriptors.len()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    let sent = sendmsg(
        socket,
        &[IoSlice::new(bytes)],
        &mut control,
        SendFlags::NOSIGNAL,
    );
    Ok(sent?)
}

/// Receives into `bytes`, and the descriptors that came with them; returns how many bytes came.
///
/// # Errors
/// As read(2): `WouldBlock` when there is nothing now.
pub fn receive(
    socket: impl AsFd,
    bytes: &mut [u8],
    descriptors: &mut VecDeque<OwnedFd>,
) -> io::Result<usize> {
    let mut buffer = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = RecvAncillaryBuffer::new(&mut buffer);
    let received = recvmsg(
        socket,
        &mut [IoSliceMut::new(bytes)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(passed) = message {
            descriptors.extend(passed);
        }
    }
    Ok(received.bytes)
}

/// A buffer that reassembles frames.
#[derive(Debug, Default)]
pub struct Incoming {
    bytes: Vec<u8>,
}

impl Incoming {
    /// Adds what was read.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The next whole message, if there is one.
    ///
    /// # Errors
    /// The other side does not speak this protocol, or its program could not be executed.
    pub fn take<M: Message + Default>(&mut self) -> io::Result<Option<M>> {
        let Some(head) = self.bytes.first_chunk::<4>() else {
            return Ok(None);
        };
        let size = u32::from_be_bytes(*head);
        if size == super::spawn::EXEC_FAILED {
            let errno = self.bytes.get(4..8).and_then(|bytes| bytes.try_into().ok());
            let errno = errno.map_or(libc::EIO, i32::from_be_bytes);
            return Err(io::Error::from_raw_os_error(errno));
        }
        let size = usize::try_from(size).map_err(io::Error::other)?;
        if size > MAX_BYTES {
            let text = format!("a shim message has {size} bytes; the maximum is {MAX_BYTES}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let Some(body) = self.bytes.get(4..4 + size) else {
            return Ok(None);
        };
        let message =
            M::decode(body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error));
        self.bytes.drain(..4 + size);
        message.map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_proto::internal::v1::{ShimSignal, ShimStop};

    #[test]
    fn reassembles_split_messages() {
        let first = ShimStop {
            grace_ms: 70_000,
            signal: 2,
        };
        let second = ShimSignal { signal: 9 };
        let mut bytes = encode(&first).expect("small");
        bytes.extend(encode(&second).expect("small"));

        for cut in 0..bytes.len() {
            let mut incoming = Incoming::default();
            incoming.push(&bytes[..cut]);
            let mut message: Option<ShimStop> = incoming.take().expect("well formed");
            incoming.push(&bytes[cut..]);
            if message.is_none() {
                message = incoming.take().expect("well formed");
            }
            assert_eq!(message, Some(first), "cut at {cut}");
            assert_eq!(
                incoming.take().expect("well formed"),
                Some(second),
                "cut at {cut}"
            );
        }
    }

    #[test]
    fn oversized_length_is_refused() {
        let mut incoming = Incoming::default();
        incoming.push(&[0x7f, 0xff, 0xff, 0xff]);

        let error = incoming.take::<ShimStop>().expect_err("too large");

        assert!(error.to_string().contains("2147483647"), "{error}");
    }
}
