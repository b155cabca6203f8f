//! A fuzzer for every RPC in the `.proto` files.
//!
//! It alternates between random bytes, well-formed messages with extreme values, and the empty
//! message.

use std::time::Duration;

use prost::bytes::{Buf, BufMut};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::support::Rng;

/// The RPCs are read from these files, so new ones are fuzzed automatically.
const PROTOS: [(&str, &str); 7] = [
    (
        "framework",
        include_str!("../../../proto/mete/framework/v1/framework.proto"),
    ),
    (
        "admin",
        include_str!("../../../proto/mete/admin/v1/admin.proto"),
    ),
    (
        "agent",
        include_str!("../../../proto/mete/agent/v1/agent.proto"),
    ),
    (
        "explain",
        include_str!("../../../proto/mete/explain/v1/explain.proto"),
    ),
    (
        "events",
        include_str!("../../../proto/mete/events/v1/events.proto"),
    ),
    (
        "node",
        include_str!("../../../proto/mete/node/v1/node.proto"),
    ),
    (
        "batch",
        include_str!("../../../proto/mete/batch/v1/batch.proto"),
    ),
];

/// Paths of all RPCs of a package.
fn paths(package: &str) -> Vec<String> {
    let (_, text) = PROTOS
        .iter()
        .find(|(name, _)| *name == package)
        .expect("a known package");
    let mut paths = Vec::new();
    let mut service = "";
    for line in text.lines() {
        let words: Vec<&str> = line
            .split([' ', '('])
            .filter(|word| !word.is_empty())
            .collect();
        match words.as_slice() {
            ["service", name, ..] => service = name,
            ["rpc", name, ..] => paths.push(format!("/mete.{package}.v1.{service}/{name}")),
            _ => {}
        }
    }
    assert!(!paths.is_empty(), "no RPC in package {package}");
    paths
}

/// Sends malformed calls.
#[derive(Debug)]
pub(crate) struct Fuzzer {
    rng: Rng,
}

impl Fuzzer {
    /// Creates a fuzzer that draws its inputs from `rng`.
    pub(crate) fn new(rng: Rng) -> Self {
        Self { rng }
    }

    /// Calls each RPC of these packages `times` times, and returns the number of calls. Any
    /// response or status is fine; only a failure to connect is an error.
    pub(crate) async fn run(&mut self, address: &str, packages: &[&str], times: u32) -> u32 {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        let mut sent = 0;
        for path in packages.iter().flat_map(|package| paths(package)) {
            let path: PathAndQuery = path.parse().expect("a path");
            let mut channel = endpoint
                .connect()
                .await
                .expect("the server takes connections");
            for number in 0..times {
                let bytes = self.bytes(number);
                let result = call(channel.clone(), path.clone(), bytes).await;
                if result.is_err_and(|status| status.code() == tonic::Code::Unavailable) {
                    channel = endpoint
                        .connect()
                        .await
                        .expect("the server still takes connections");
                }
                sent += 1;
            }
        }
        sent
    }

    fn bytes(&mut self, number: u32) -> Vec<u8> {
        match number {
            0 => Vec::new(),
            number if number % 4 == 1 => {
                let length = self.rng.below(300);
                (0..length).map(|_| self.byte()).collect()
            }
            _ => self.message(4),
        }
    }

    fn byte(&mut self) -> u8 {
        u8::try_from(self.rng.below(256)).unwrap_or(0)
    }

    /// A message with random field numbers and types, some of them nested messages.
    fn message(&mut self, depth: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..self.rng.below(12) {
            let field = 1 + self.rng.below(12);
            let value = match self.rng.below(8) {
                0..=2 => {
                    varint(&mut bytes, field << 3);
                    let extremes = [
                        0,
                        1,
                        2,
                        3,
                        7,
                        1_000,
                        1 << 31,
                        u64::MAX,
                        1 << 62,
                        u64::MAX >> 1,
                    ];
                    let index = usize::try_from(self.rng.below(10)).unwrap_or(0);
                    varint(&mut bytes, extremes[index]);
                    continue;
                }
                3..=5 if depth > 0 => self.message(depth - 1),
                6 => vec![b'x'; usize::try_from(self.rng.below(70_000)).unwrap_or(0)],
                _ => {
                    let words = [
                        "dev",
                        "nobody",
                        "../../etc",
                        "a#1",
                        "",
                        "\u{0}",
                        "o-1-1",
                        "n1/%/'",
                    ];
                    let index = usize::try_from(self.rng.below(8)).unwrap_or(0);
                    words[index].as_bytes().to_vec()
                }
            };
            varint(&mut bytes, field << 3 | 2);
            varint(&mut bytes, u64::try_from(value.len()).unwrap_or(0));
            bytes.extend(value);
        }
        bytes
    }
}

fn varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(u8::try_from(value & 0x7f).unwrap_or(0) | 0x80);
        value >>= 7;
    }
    bytes.push(u8::try_from(value).unwrap_or(0));
}

/// Calls an RPC as a stream with one message each way, which fits every RPC on the wire. Abandons a
/// stream that does not respond promptly.
async fn call(channel: Channel, path: PathAndQuery, bytes: Vec<u8>) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let once = tokio_stream::once(bytes);
    let calling = async {
        let mut answer = grpc
            .streaming(Request::new(once), path, Bytes)
            .await?
            .into_inner();
        answer.message().await.map(drop)
    };
    match tokio::time::timeout(Duration::from_millis(150), calling).await {
        Ok(result) => result,
        Err(_silent) => Ok(()),
    }
}

/// A codec for raw bytes.
#[derive(Clone, Copy, Debug)]
struct Bytes;

impl Codec for Bytes {
    type Encode = Vec<u8>;
    type Decode = usize;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Bytes {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Bytes {
    type Item = usize;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<usize>, Status> {
        let length = buffer.remaining();
        buffer.advance(length);
        Ok(Some(length))
    }
}
