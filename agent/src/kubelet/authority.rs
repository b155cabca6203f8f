//! Rewrites the HTTP/2 `:authority` header on incoming Unix socket connections.
//!
//! Some gRPC clients send the socket's path as the authority, which `h2` rejects.
//! [`AuthorityRewriter`] replaces the value in each incoming header block and passes everything
//! else through.
//!
//! It does not decompress HPACK. The server's dynamic table receives the same fields in the same
//! order as the client's, with one of them shorter, so every index that the client uses stays
//! valid.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::{Connected, UdsConnectInfo};

/// The replacement authority. One byte is never longer than the original.
const AUTHORITY: u8 = b'a';
/// `:authority`, as it is and in HTTP/2's Huffman code.
const NAMES: [&[u8]; 2] = [
    b":authority",
    &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f],
];
const STATIC_INDEX: u64 = 1;

const PREFACE: usize = 24;
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// A header block at most: what one frame holds.
const MAX_HEADERS: usize = 16 << 10;
const READ_SIZE: usize = 16 << 10;
const DEFAULT_TABLE_SIZE: u64 = 4096;

/// Accepts connections and rewrites their authority.
pub fn incoming(
    listener: UnixListener,
) -> impl Stream<Item = io::Result<AuthorityRewriter<UnixStream>>> {
    UnixListenerStream::new(listener).map(|stream| stream.map(AuthorityRewriter::new))
}

/// A stream whose incoming `:authority` headers are rewritten.
#[derive(Debug)]
pub struct AuthorityRewriter<S> {
    stream: S,
    rewriter: Rewriter,
    /// Rewritten bytes, unread from `taken` on.
    ready: Vec<u8>,
    taken: usize,
}

impl<S> AuthorityRewriter<S> {
    /// Wraps a newly accepted stream.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            rewriter: Rewriter::default(),
            ready: Vec::new(),
            taken: 0,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRewriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            let left = this.ready.get(this.taken..).unwrap_or_default();
            if !left.is_empty() {
                let length = left.len().min(buffer.remaining());
                buffer.put_slice(left.get(..length).unwrap_or_default());
                this.taken += length;
                return Poll::Ready(Ok(()));
            }
            this.ready.clear();
            this.taken = 0;
            let mut piece = [0; READ_SIZE];
            let mut piece = ReadBuf::new(&mut piece);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut piece))?;
            if piece.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            let rewritten = this.rewriter.take(piece.filled(), &mut this.ready);
            rewritten.map_err(|Malformed(why)| {
                tracing::debug!(why, "closing a local connection that sent invalid HTTP/2");
                io::Error::new(io::ErrorKind::InvalidData, why)
            })?;
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRewriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Connected for AuthorityRewriter<UnixStream> {
    type ConnectInfo = UdsConnectInfo;

    fn connect_info(&self) -> UdsConnectInfo {
        self.stream.connect_info()
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Malformed(&'static str);

/// The incremental rewriter for one connection.
#[derive(Debug)]
struct Rewriter {
    /// The bytes left to pass through of the preface or a non-header frame.
    passing: usize,
    /// An incomplete frame.
    held: Vec<u8>,
    /// The header block that is being assembled.
    block: Option<Block>,
    /// Size of the client's table.
    table: u64,
}

#[derive(Debug)]
struct Block {
    flags: u8,
    stream: [u8; 4],
    priority: Vec<u8>,
    fields: Vec<u8>,
}

impl Default for Rewriter {
    fn default() -> Self {
        Self {
            passing: PREFACE,
            held: Vec::new(),
            block: None,
            table: DEFAULT_TABLE_SIZE,
        }
    }
}

impl Rewriter {
    fn take(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        while !bytes.is_empty() {
            if self.passing > 0 {
                let (passing, rest) = bytes.split_at(self.passing.min(bytes.len()));
                out.extend_from_slice(passing);
                self.passing -= passing.len();
                bytes = rest;
                continue;
            }
            let wanted = match self.held.get(..3) {
                Some([a, b, c]) if self.held.len() >= FRAME_HEAD => {
                    FRAME_HEAD + length_of([*a, *b, *c])
                }
                Some(_) | None => FRAME_HEAD,
            };
            let (taken, rest) = bytes.split_at((wanted - self.held.len()).min(bytes.len()));
            self.held.extend_from_slice(taken);
            bytes = rest;
            if self.held.len() == wanted {
                self.whole(out)?;
            }
        }
        Ok(())
    }

    /// Processes `held`, which is a frame header or a complete HEADERS or CONTINUATION frame.
    fn whole(&mut self, out: &mut Vec<u8>) -> Result<(), Malformed> {
        let [a, b, c, kind, flags, stream @ ..] = self.held.as_slice() else {
            return Ok(());
        };
        let length = length_of([*a, *b, *c]);
        if !matches!(*kind, HEADERS | CONTINUATION) {
            self.passing = length;
            out.append(&mut self.held);
            return Ok(());
        }
        if length > MAX_HEADERS {
            return Err(Malformed("a header frame is too large"));
        }
        let (Some((stream, payload)), flags) = (stream.split_first_chunk::<4>(), *flags) else {
            return Ok(());
        };
        if payload.len() < length {
            // The head alone: its fields are still to come.
            return Ok(());
        }
        let mut block = match (*kind, self.block.take()) {
            (HEADERS, None) => opened(flags, *stream, payload)?,
            (CONTINUATION, Some(mut block)) if block.stream == *stream => {
                block.fields.extend_from_slice(payload);
                block
            }
            _ => return Err(Malformed("header frames are out of order")),
        };
        self.held.clear();
        if block.fields.len() + block.priority.len() > MAX_HEADERS {
            return Err(Malformed("the headers are too large"));
        }
        if flags & END_HEADERS == 0 {
            self.block = Some(block);
            return Ok(());
        }
        let fields = rewrite(&block.fields, &mut self.table)?;
        let length = block.priority.len() + fields.len();
        let length = u32::try_from(length).map_err(|_| Malformed("the headers are too large"))?;
        block.flags = block.flags & !PADDED | END_HEADERS;
        out.extend_from_slice(length.to_be_bytes().get(1..).unwrap_or_default());
        out.extend([HEADERS, block.flags]);
        out.extend(block.stream);
        out.extend(block.priority);
        out.extend(fields);
        Ok(())
    }
}

fn length_of([a, b, c]: [u8; 3]) -> usize {
    usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c)
}

/// The first frame of a header block, without its padding.
fn opened(flags: u8, stream: [u8; 4], payload: &[u8]) -> Result<Block, Malformed> {
    const SHORT: Malformed = Malformed("a header frame is too short");
    let (padding, rest) = if flags & PADDED == 0 {
        (0, payload)
    } else {
        let (padding, rest) = payload.split_first().ok_or(SHORT)?;
        (usize::from(*padding), rest)
    };
    let before = if flags & PRIORITY == 0 { 0 } else { 5 };
    let (priority, rest) = rest.split_at_checked(before).ok_or(SHORT)?;
    let length = rest.len().checked_sub(padding).ok_or(SHORT)?;
    Ok(Block {
        flags,
        stream,
        priority: priority.to_vec(),
        fields: rest.get(..length).unwrap_or_default().to_vec(),
    })
}

/// Replaces the authority in a block of header fields (RFC 7541, section 6).
fn rewrite(fields: &[u8], table: &mut u64) -> Result<Vec<u8>, Malformed> {
    let mut out = Vec::with_capacity(fields.len());
    let mut rest = fields;
    while let Some(first) = rest.first() {
        let whole = rest;
        let (bits, is_indexed) = match first {
            0x80.. => {
                number(&mut rest, 7)?;
                copy(&mut out, whole, rest);
                continue;
            }
            0x20..0x40 => {
                *table = number(&mut rest, 5)?;
                copy(&mut out, whole, rest);
                continue;
            }
            0x40..0x80 => (6, true),
            0..0x20 => (4, false),
        };
        let is_authority = match number(&mut rest, bits)? {
            0 => NAMES.contains(&text(&mut rest)?),
            index => index == STATIC_INDEX,
        };
        let value = rest;
        let length = text(&mut rest)?.len();
        if !is_authority || length == 0 {
            copy(&mut out, whole, rest);
            continue;
        }
        if is_indexed && !same_table_effect(length, *table) {
            return Err(Malformed("the HPACK table is too small"));
        }
        copy(&mut out, whole, value);
        out.extend([1, AUTHORITY]);
    }
    Ok(out)
}

/// Whether the original and the shortened field are either both added to the table or both too
/// large. An oversized field empties the table.
fn same_table_effect(length: usize, table: u64) -> bool {
    // A letter of the shortest code has five bits.
    let longest = u64::try_from(length).unwrap_or(u64::MAX).saturating_mul(8) / 5;
    let overhead = 32 + 10;
    table <= overhead || longest.saturating_add(overhead) <= table
}

fn copy(out: &mut Vec<u8>, from: &[u8], to: &[u8]) {
    let length = from.len() - to.len();
    out.extend_from_slice(from.get(..length).unwrap_or_default());
}

/// Decodes an HPACK integer with a prefix of `bits` bits.
fn number(rest: &mut &[u8], bits: u32) -> Result<u64, Malformed> {
    const BAD: Malformed = Malformed("invalid HPACK integer");
    let (first, mut tail) = rest.split_first().ok_or(BAD)?;
    let max = (1_u64 << bits) - 1;
    let mut value = u64::from(*first) & max;
    if value == max {
        for shift in [0, 7, 14, 21] {
            let (byte, after) = tail.split_first().ok_or(BAD)?;
            tail = after;
            value += u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                *rest = tail;
                return Ok(value);
            }
        }
        return Err(BAD);
    }
    *rest = tail;
    Ok(value)
}

/// Reads an HPACK string without decoding it.
fn text<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let length = usize::try_from(number(rest, 7)?).unwrap_or(usize::MAX);
    let parts = rest.split_at_checked(length);
    let (text, after) = parts.ok_or(Malformed("truncated HPACK string"))?;
    *rest = after;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(fields: &[u8]) -> Result<Vec<u8>, Malformed> {
        rewrite(fields, &mut DEFAULT_TABLE_SIZE.clone())
    }

    #[test]
    fn rewrites_only_the_authority() {
        let huffman = NAMES[1];
        for name in [
            vec![0x41],
            vec![0x01],
            [&[0x40, 10], b":authority".as_slice()].concat(),
            [&[0x10, 0x88], huffman].concat(),
        ] {
            let fields = [&[0x83], &name[..], &[4], b"/a/b", &[0x44, 2, b'/', b'x']].concat();
            let wanted = [&[0x83], &name[..], &[1, AUTHORITY, 0x44, 2, b'/', b'x']].concat();
            assert_eq!(rewritten(&fields), Ok(wanted), "{name:?}");
        }
        let without = [0x82, 0x44, 2, b'/', b'x', 0x41, 0];
        assert_eq!(rewritten(&without).as_deref(), Ok(&without[..]));
    }

    #[test]
    fn diverging_table_closes_connection() {
        let value = [&[0x41, 20], [b'/'; 20].as_slice()].concat();
        for (size, is_accepted) in [(0, true), (30, true), (31, false)] {
            // Sizes of the table from 31 on need a second byte.
            let sized = match size {
                31 => [&[0x3f, 19], &value[..]].concat(),
                _ => [&[0x20 | size], &value[..]].concat(),
            };
            assert_eq!(rewritten(&sized).is_ok(), is_accepted, "{size}");
        }
    }

    proptest::proptest! {
        #[test]
        fn chunking_does_not_change_result(
            bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..600),
            piece in 1_usize..50,
        ) {
            let mut all = vec![0; PREFACE];
            all.extend([0, 1, 0, HEADERS, END_HEADERS, 0, 0, 0, 1]);
            all.extend(bytes);
            let run = |length| {
                let (mut rewriter, mut out) = (Rewriter::default(), Vec::new());
                let mut pieces = all.chunks(length);
                let refused = pieces.find_map(|piece| rewriter.take(piece, &mut out).err());
                refused.map_or(Ok(out), Err)
            };
            proptest::prop_assert_eq!(run(piece), run(all.len()));
        }
    }
}
