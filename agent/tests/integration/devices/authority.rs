//! Tests clients that send a socket path as the HTTP/2 authority.

use std::path::Path;
use std::time::Duration;

use mete_agent::kubelet::deviceplugin::RegisterRequest;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use super::{Node, Settings, device};

const HEADERS: u8 = 1;
const DATA: u8 = 0;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len())
        .expect("a short one")
        .to_be_bytes();
    let mut frame = length.get(1..).expect("three bytes").to_vec();
    frame.extend([kind, flags, 0, 0, 0, stream]);
    frame.extend(payload);
    frame
}

/// An indexed header field with a literal name.
fn field(name: &str, value: &str) -> Vec<u8> {
    let text = |text: &str| {
        let length = u8::try_from(text.len()).expect("a short text");
        assert!(length < 127, "one byte for its length");
        [&[length], text.as_bytes()].concat()
    };
    [vec![0x40], text(name), text(value)].concat()
}

/// Calls twice on one connection, the second time with indexed fields. Returns the type of each
/// stream's last frame.
async fn call_by_path(socket: &Path, request: &RegisterRequest) -> Vec<(u8, u8)> {
    let path = socket.to_string_lossy();
    let fields = [
        field(":authority", &path),
        field(":method", "POST"),
        field(":path", "/v1beta1.Registration/Register"),
        field(":scheme", "http"),
        field("content-type", "application/grpc"),
        field("te", "trailers"),
    ];
    let message = request.encode_to_vec();
    let length = u32::try_from(message.len()).expect("a short one");
    let body = [&[0], &length.to_be_bytes()[..], &message].concat();
    // Of the table the newest field is number 62; pseudo-headers go first.
    let known = [67, 66, 65, 64, 63, 62].map(|index: u8| 0x80 | index);
    let first = fields.concat();
    let (one, two) = first.split_at(20);
    let all = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &[]),
        frame(HEADERS, 0, 1, one),
        frame(9, 4, 1, two),
        frame(DATA, 1, 1, &body),
        frame(HEADERS, 4, 3, &known),
        frame(DATA, 1, 3, &body),
    ];
    let mut stream = UnixStream::connect(socket).await.expect("somebody serves");
    // In chunks that ignore frame boundaries.
    for piece in all.concat().chunks(7) {
        if stream.write_all(piece).await.is_err() {
            break;
        }
    }
    let mut ends = Vec::new();
    let reading = async {
        while ends.len() < 2 {
            let mut head = [0; 9];
            if stream.read_exact(&mut head).await.is_err() {
                return;
            }
            let [a, b, c, kind, flags, _, _, _, on] = head;
            let length = u32::from_be_bytes([0, a, b, c]);
            let mut payload = vec![0; usize::try_from(length).expect("it fits")];
            if stream.read_exact(&mut payload).await.is_err() {
                return;
            }
            if on != 0 && (kind == RESET || flags & 1 != 0) {
                ends.push((kind, on));
            }
        }
    };
    let read = tokio::time::timeout(Duration::from_secs(10), reading).await;
    read.expect("an answer in time");
    ends
}

#[tokio::test]
async fn path_authority_needs_rewriter() {
    let node = Node::begin(Settings::default(), &[]).await;
    let plugin = node.plugin("p", vec![device("a", true, &[])]);
    let request = RegisterRequest {
        version: "v1beta1".to_owned(),
        endpoint: "p".to_owned(),
        resource_name: "a.com/gpu".to_owned(),
        options: None,
    };
    let ends = call_by_path(&node.directory.join("kubelet.sock"), &request).await;
    assert_eq!(ends, [(HEADERS, 1), (HEADERS, 3)], "both are answered");
    node.lists("a.com/gpu/a").await;
    drop(plugin);

    // If this is ever served too, the rewriter is obsolete.
    let socket = node.directory.join("plain");
    let listener = UnixListener::bind(&socket).expect("a socket");
    let server = Server::builder().add_routes(tonic::service::Routes::default());
    let serving = tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(listener)));
    let ends = call_by_path(&socket, &request).await;
    let refused = ends.iter().all(|(kind, _)| *kind == RESET);
    assert!(refused, "{ends:?}");
    serving.abort();
}
