//! A minimal image registry that lets a container runtime pull the images of one archive.

use std::io::{BufRead, BufReader, Result, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Layers are sent in chunks with pauses, so that tests can observe a pull's progress.
const CHUNK: usize = 192 << 10;
const PAUSE: Duration = Duration::from_millis(500);

/// While the archive has this file, every request is answered with 429.
pub(super) const THROTTLED: &str = "throttled";

/// Serves an unpacked archive until this process exits, and returns the port.
pub(super) fn serve(archive: PathBuf, address: &str) -> u16 {
    let listener = TcpListener::bind((address, 0)).expect("a free port");
    let port = listener.local_addr().expect("it listens").port();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let archive = archive.clone();
            std::thread::spawn(move || respond(client, &archive));
        }
    });
    port
}

fn respond(mut client: TcpStream, archive: &Path) -> Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    // containerd 2 tries TLS first, and falls back only if the reply is HTTP.
    if reader.fill_buf()?.starts_with(&[0x16]) {
        return client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    }
    let mut lines = reader.lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    let headers = lines
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty());
    // `ada:secret`.
    let is_authorized = headers
        .filter(|line| line.ends_with("Basic YWRhOnNlY3JldA=="))
        .count()
        > 0;
    if archive.ends_with("private/archive") && !is_authorized {
        let head = "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"test\"\r\n\
                    Content-Length: 0\r\nConnection: close\r\n\r\n";
        return client.write_all(head.as_bytes());
    }
    if archive.join(THROTTLED).exists() {
        let head =
            "HTTP/1.1 429 Too Many Requests\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        return client.write_all(head.as_bytes());
    }
    let (method, path) = request.split_once(' ').unwrap_or_default();
    let path = path.split([' ', '?']).next().unwrap_or_default();
    let reference = path.rsplit('/').next().unwrap_or_default();
    let index = std::fs::read_to_string(archive.join("index.json"))?;
    let name = path.trim_start_matches("/v2").replace("/manifests/", ":") + "\"";
    let entry = index.split("sha256:").find(|image| image.contains(&name));
    let digest = match reference.strip_prefix("sha256:") {
        Some(digest) => digest,
        None => entry.and_then(|image| image.get(..64)).unwrap_or_default(),
    };
    let Ok(content) = std::fs::read(archive.join("blobs/sha256").join(digest)) else {
        let status = if path == "/v2/" {
            "200 OK"
        } else {
            "404 Not Found"
        };
        let head = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        return client.write_all(head.as_bytes());
    };
    let kind = if path.contains("/manifests/") {
        "application/vnd.oci.image.manifest.v1+json"
    } else {
        "application/octet-stream"
    };
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n\
         Docker-Content-Digest: sha256:{digest}\r\nConnection: close\r\n\r\n",
        content.len()
    );
    client.write_all(head.as_bytes())?;
    if method == "HEAD" {
        return Ok(());
    }
    for chunk in content.chunks(CHUNK) {
        client.write_all(chunk)?;
        if content.len() > CHUNK {
            std::thread::sleep(PAUSE);
        }
    }
    Ok(())
}
