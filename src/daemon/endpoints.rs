//! Serves `/metrics`, `/healthz` and `/readyz` over HTTP.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use mete_common::metrics;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// The port has no authentication, so its clients get few descriptors and threads.
const MAX_CONNECTIONS: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub(super) async fn serve(daemon: &'static str, listener: TcpListener) -> ! {
    let _source = metrics::source(move |samples| {
        let labels = [("daemon", daemon), ("version", env!("CARGO_PKG_VERSION"))];
        samples.gauge("build_info", "The daemon and its release", &labels, 1.0);
        let dropped = mete_broker::DROPPED_LOG_LINES.load(Ordering::Relaxed) as f64;
        samples.counter(
            "log_lines_dropped",
            "Lines that stderr did not take",
            &[],
            dropped,
        );
        mete_client::metrics::collect(samples);
    });
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let slot = Arc::new(Arc::clone(&slots).acquire_owned().await);
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        // The slot is held until the thread is done, even if the client has left.
        let service = service_fn(move |request| {
            let slot = Arc::clone(&slot);
            spawn_blocking(move || {
                let _slot = slot;
                answer(&request)
            })
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        mete_client::spawn(tokio::time::timeout(CONNECTION_TIMEOUT, connection));
    }
}

fn answer(request: &Request<hyper::body::Incoming>) -> Response<String> {
    let line = |status, text: &str| (status, "text/plain; charset=utf-8", format!("{text}\n"));
    let (status, content_type, body) = match request.uri().path() {
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => {
            line(StatusCode::METHOD_NOT_ALLOWED, "use GET")
        }
        "/metrics" => (StatusCode::OK, metrics::CONTENT_TYPE, metrics::render()),
        "/healthz" => line(StatusCode::OK, "ok"),
        "/readyz" => match metrics::check_ready() {
            Ok(()) => line(StatusCode::OK, "ok"),
            Err(why) => line(StatusCode::SERVICE_UNAVAILABLE, &why),
        },
        _ => line(StatusCode::NOT_FOUND, "try /metrics, /healthz or /readyz"),
    };
    let response = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, content_type);
    response.body(body).expect("the header is valid")
}
