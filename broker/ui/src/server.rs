//! The HTTP server: authentication, routing and response headers.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, SET_COOKIE};
use axum::http::{Method, StatusCode};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::{Json, Router};
use mete_cli::command::Client;
use mete_cli::explain::ExplainPod;
use mete_cli::output::note;

use super::auth::{self, Auth};
use super::cache::Cache;
use super::query::Query;
use super::reader::Reader;
use super::{actions, layout, log, views};

const MAX_BODY_BYTES: usize = 256 << 10;

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; style-src-attr 'unsafe-inline'; \
         img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; \
         frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

const ASSETS: [(&str, &str, &str); 5] = [
    ("page.css", "text/css", include_str!("assets/page.css")),
    ("page.js", "text/javascript", include_str!("assets/page.js")),
    ("log.js", "text/javascript", include_str!("assets/log.js")),
    (
        "patch.js",
        "text/javascript",
        include_str!("assets/patch.js"),
    ),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

struct Server {
    auth: Auth,
    client: Client,
    cache: Cache,
    pod: ExplainPod,
    /// The context's name, if it is protected.
    protected: Option<String>,
    /// The view that a link opens on.
    first_view: &'static str,
}

/// Starts serving, and returns the first link.
pub(super) fn spawn(
    client: Client,
    port: u16,
    protected: Option<String>,
    first_view: &'static str,
    pod: ExplainPod,
) -> std::io::Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    listener.set_nonblocking(true)?;
    let auth = Auth::new(listener.local_addr()?.port());
    let link = auth.link();
    let server = Server {
        auth,
        client,
        cache: Cache::default(),
        pod,
        protected,
        first_view,
    };
    let router = Router::new().fallback(handle).with_state(Arc::new(server));
    mete_client::spawn(
        axum::serve(tokio::net::TcpListener::from_std(listener)?, router).into_future(),
    );
    Ok(link)
}

async fn handle(State(server): State<Arc<Server>>, request: Request) -> impl IntoResponse {
    (HEADERS, Box::pin(server.admit(request)).await)
}

impl Server {
    async fn admit(&self, request: Request) -> Response {
        let refuse = |why| (StatusCode::FORBIDDEN, Html(layout::refusal(why).0)).into_response();
        if !auth::is_same_origin(request.method(), request.headers()) {
            return refuse(
                "The page works only at 127.0.0.1 or localhost, and not from other sites.",
            );
        }
        let query = Query::parse(request.uri().query().unwrap_or_default().as_bytes());
        let path = request.uri().path().strip_prefix(&self.auth.prefix);
        if let Some(path) = path.map(str::to_owned) {
            if let Some(cookie) = self.auth.redeem(query.get("secret")) {
                note(&format!(
                    "a browser opened the page; for another, use {}",
                    self.auth.link()
                ));
                let view = format!("{}{}", self.auth.prefix, self.first_view);
                return ([(SET_COOKIE, cookie)], Redirect::to(&view)).into_response();
            }
            if self.auth.has_cookie(request.headers()) {
                return self.route(&path, &query, request).await;
            }
        }
        refuse("This link has no valid secret. Each link opens the page in one browser only.")
    }

    async fn route(&self, path: &str, query: &Query, request: Request) -> Response {
        let protected = self.protected.as_deref();
        if path == "action" && request.method() == Method::POST {
            let Ok(body) = axum::body::to_bytes(request.into_body(), MAX_BODY_BYTES).await else {
                return StatusCode::PAYLOAD_TOO_LARGE.into_response();
            };
            let reply = actions::run(&self.client, &Query::parse(&body), protected).await;
            self.cache.expire();
            return reply.into_response();
        }
        if !request.method().is_safe() {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        if let Some((_, kind, text)) = ASSETS.iter().find(|(name, ..)| *name == path) {
            return ([(CONTENT_TYPE, *kind)], *text).into_response();
        }
        let reader = Reader::new(&self.client, &self.cache, self.pod);
        if path == "log" {
            return Json(log::read(&reader, query).await).into_response();
        }
        match Box::pin(views::render(&reader, path, query)).await {
            Some(view) => Html(layout::page(&reader, view, protected).await.0).into_response(),
            None => (StatusCode::NOT_FOUND, "There is no such view.").into_response(),
        }
    }
}
