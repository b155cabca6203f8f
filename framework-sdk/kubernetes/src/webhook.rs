//! The admission webhook that stands in for the mutating policies, in clusters that have none. Its
//! configuration selects the objects, so it changes every one that it is sent.
//!
//! Both replicas serve it. They share a self-signed certificate in a Secret, and enter it in the
//! configuration, so the manifests contain no key.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::config::Config;
pub use crate::manifests::WEBHOOK_PORT as PORT;
use crate::manifests::{
    AGENT_PLUGINS, GPUS_PATH, JOBS_PATH, KUBELET_PLUGINS, NAME, SYSTEM_NAMESPACE, WEBHOOK_SECRET,
};
use crate::util::ACCEPT_BACKOFF;

const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

/// The pauses between two reads of the Secret and the configuration: after an error, and otherwise.
const SYNC_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than the API server's 90 s, so that it is the one to close an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Serves the webhook until it is dropped.
pub async fn serve(client: &Client, config: &Config, listener: TcpListener) -> ! {
    let (sender, acceptors) = watch::channel(None);
    let routes = Router::new()
        .route("/", post(review_pod))
        .route(JOBS_PATH, post(review_job))
        .route(GPUS_PATH, post(review_plugin))
        .with_state(config.scheduler_name().to_owned());
    let sync = async {
        loop {
            let synced = Box::pin(sync_certificate(client, &sender)).await;
            if let Err(error) = &synced {
                tracing::warn!(%error, "cannot set up the webhook's certificate; retrying");
            }
            sleep(synced.map_or(SYNC_INTERVAL.0, |()| SYNC_INTERVAL.1)).await;
        }
    };
    let accept = async {
        let mut connections = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let acceptor = acceptors.borrow().clone();
                    connections.spawn(connection(acceptor, stream, routes.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "the webhook cannot accept a connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
            while connections.try_join_next().is_some() {}
        }
    };
    tokio::select! {
        never = sync => never,
        never = accept => never,
    }
}

async fn connection(
    acceptor: Option<TlsAcceptor>,
    stream: TcpStream,
    routes: Router,
) -> Option<()> {
    let stream = timeout(HANDSHAKE_TIMEOUT, acceptor?.accept(stream)).await;
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(
            TokioIo::new(stream.ok()?.ok()?),
            TowerToHyperService::new(routes),
        );
    connection.await.ok()
}

async fn review_pod(State(scheduler): State<String>, Json(review): Json<Value>) -> Json<Value> {
    answer(
        &review,
        Some(("/spec/schedulerName".to_owned(), scheduler.into())),
    )
}

async fn review_job(State(scheduler): State<String>, Json(review): Json<Value>) -> Json<Value> {
    answer(
        &review,
        Some((
            "/spec/template/spec/schedulerName".to_owned(),
            scheduler.into(),
        )),
    )
}

async fn review_plugin(Json(review): Json<Value>) -> Json<Value> {
    let mut volumes = review["request"]["object"]["spec"]["volumes"]
        .as_array()
        .into_iter()
        .flatten();
    let index = volumes.position(|it| it["hostPath"]["path"] == KUBELET_PLUGINS);
    let moved = json!({ "path": AGENT_PLUGINS, "type": "DirectoryOrCreate" });
    answer(
        &review,
        index.map(|it| (format!("/spec/volumes/{it}/hostPath"), moved)),
    )
}

/// Answers an `AdmissionReview` with the field to set.
fn answer(review: &Value, change: Option<(String, Value)>) -> Json<Value> {
    let patch = Value::from_iter(
        change.map(|(path, value)| json!({ "op": "add", "path": path, "value": value })),
    );
    Json(json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "response": {
            "uid": review["request"]["uid"],
            "allowed": true,
            "patchType": "JSONPatch",
            "patch": STANDARD.encode(patch.to_string()),
        },
    }))
}

/// Loads or creates the certificate, and makes the API server trust it. If both replicas write,
/// one gets a conflict.
async fn sync_certificate(
    client: &Client,
    acceptor: &watch::Sender<Option<TlsAcceptor>>,
) -> Result<(), Failure> {
    let params = PostParams::default();
    let secrets = Api::<Secret>::namespaced(client.clone(), SYSTEM_NAMESPACE);
    let mut secret = secrets.get(WEBHOOK_SECRET).await?;
    let stored = secret
        .data
        .iter()
        .flat_map(|it| it.get(CERTIFICATE).zip(it.get(KEY)));
    let stored = stored
        .map(|(certificate, key)| (certificate.clone(), key.clone()))
        .next();
    let (certificate, key) = if let Some(stored) = stored {
        stored
    } else {
        let new = rcgen::generate_simple_self_signed([format!("{NAME}.{SYSTEM_NAMESPACE}.svc")])?;
        let [certificate, key] =
            [new.cert.pem(), new.signing_key.serialize_pem()].map(|it| ByteString(it.into_bytes()));
        let data = [(CERTIFICATE, &certificate), (KEY, &key)];
        secret.data = Some(data.map(|(name, it)| (name.to_owned(), it.clone())).into());
        secrets.replace(WEBHOOK_SECRET, &params, &secret).await?;
        (certificate, key)
    };
    acceptor.send_replace(Some(acceptor_for(&certificate.0, &key.0)?));

    let configurations = Api::<MutatingWebhookConfiguration>::all(client.clone());
    let before = configurations.get(NAME).await?;
    let mut configuration = before.clone();
    for webhook in configuration.webhooks.iter_mut().flatten() {
        webhook.client_config.ca_bundle = Some(certificate.clone());
    }
    if configuration != before {
        configurations
            .replace(NAME, &params, &configuration)
            .await?;
    }
    Ok(())
}

#[expect(deprecated, reason = "its successor compiles a C library")]
fn acceptor_for(certificate: &[u8], key: &[u8]) -> Result<TlsAcceptor, Failure> {
    let chain = vec![CertificateDer::from_pem_slice(certificate)?];
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(key)?)?;
    Ok(Arc::new(config).into())
}
