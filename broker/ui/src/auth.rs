//! Admits only the browsers in which the user has opened a printed link.
//!
//! A link is `/PREFIX/?secret=SECRET`. Its secret is exchanged once for a cookie, so a link in a
//! process list or a browser's history is useless afterwards. Browsers send cookies to every port
//! of a host, including other users' servers; the cookie's path is therefore the random prefix.

use axum::http::header::{COOKIE, HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use uuid::Uuid;

pub(super) struct Auth {
    port: u16,
    /// With a slash at each end.
    pub(super) prefix: String,
    secret: Mutex<String>,
    /// `NAME=VALUE`.
    cookie: String,
}

impl Auth {
    pub(super) fn new(port: u16) -> Self {
        Self {
            port,
            prefix: format!("/{:.12}/", random()),
            secret: Mutex::new(random()),
            cookie: format!("mete={}", random()),
        }
    }

    /// The link for the next browser.
    pub(super) fn link(&self) -> String {
        let (port, prefix, secret) = (self.port, &self.prefix, self.secret.lock());
        format!("http://127.0.0.1:{port}{prefix}?secret={secret}")
    }

    /// Uses up the secret, and returns the value for `Set-Cookie`.
    pub(super) fn redeem(&self, given: &str) -> Option<String> {
        let mut secret = self.secret.lock();
        is_same(given, &secret).then(|| {
            *secret = random();
            format!(
                "{}; Path={}; HttpOnly; SameSite=Lax",
                self.cookie, self.prefix
            )
        })
    }

    pub(super) fn has_cookie(&self, headers: &HeaderMap) -> bool {
        // Other programs on this host may have set cookies that are not ASCII.
        headers.get_all(COOKIE).iter().any(|line| {
            let line = String::from_utf8_lossy(line.as_bytes());
            line.split(';').any(|it| is_same(it.trim(), &self.cookie))
        })
    }
}

/// Guards against DNS rebinding and requests from other sites. The port is free, for `ssh -L`.
pub(super) fn is_same_origin(method: &Method, headers: &HeaderMap) -> bool {
    let host = headers.get(HOST);
    let Some(host) = host.and_then(|it| Authority::try_from(it.as_bytes()).ok()) else {
        return false;
    };
    ["127.0.0.1", "localhost", "[::1]"].contains(&host.host())
        && match headers.get(ORIGIN) {
            Some(origin) => *origin == format!("http://{host}"),
            None => method.is_safe(),
        }
}

fn random() -> String {
    Uuid::new_v4().simple().to_string()
}

/// Compares digests, so that the time taken reveals nothing about the secret.
fn is_same(given: &str, secret: &str) -> bool {
    digest(&SHA256, given.as_bytes()).as_ref() == digest(&SHA256, secret.as_bytes()).as_ref()
}
