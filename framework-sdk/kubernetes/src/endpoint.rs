//! Chooses the address and TLS certificates of the nodes' kubelet API.
//!
//! The defaults are the local address that routes to the API server, a self-signed certificate, and
//! the client CA that the API server publishes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use tokio::net::TcpListener;

use crate::access::Certificates;
use crate::error::Error;

/// The namespace, ConfigMap and key of the cluster's client CA.
const CLIENT_CA: (&str, &str, &str) = (
    "kube-system",
    "extension-apiserver-authentication",
    "client-ca-file",
);

/// Ports after the first that are tried for a node.
const MAX_PORTS: u16 = 10_000;

/// The settings of the nodes' kubelet API. All are optional.
#[derive(Clone, Debug, Default)]
pub struct Interface {
    /// The listen address. Each node takes the next free port from this one, or any with port 0.
    /// The default is the local address that routes to the API server.
    pub listen: Option<SocketAddr>,
    /// PEM files with the server's certificate and key. The default is self-signed.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// PEM file with the client CA. The default is the one that the API server publishes.
    pub client_authority: Option<PathBuf>,
}

/// The resolved [`Interface`].
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    /// 0 means any free port.
    first_port: u16,
    pub(crate) certificates: Certificates,
}

fn read(path: &PathBuf) -> Result<Vec<u8>, Error> {
    let failed = |error: io::Error| Error::Credentials(format!("{}: {error}", path.display()));
    std::fs::read(path).map_err(failed)
}

impl Interface {
    /// Fills in the defaults.
    ///
    /// # Errors
    /// A file or the cluster's client CA cannot be read.
    pub(crate) async fn resolve(
        &self,
        client: &Client,
        api_server: &str,
    ) -> Result<Endpoint, Error> {
        let listen = match self.listen {
            Some(listen) => listen,
            None => SocketAddr::new(own_address(api_server).await?, 0),
        };
        let client_authority = client_authority(client, self.client_authority.as_ref()).await?;
        let (chain, key) = match &self.certificate {
            Some((chain, key)) => (read(chain)?, read(key)?),
            None => self_signed(listen.ip())?,
        };
        Ok(Endpoint {
            address: listen.ip(),
            first_port: listen.port(),
            certificates: Certificates {
                chain,
                key,
                client_authority,
            },
        })
    }
}

/// The local address that routes to the API server. No packet is sent.
async fn own_address(api_server: &str) -> Result<IpAddr, Error> {
    let failed = |error: io::Error| Error::Credentials(format!("{api_server}: {error}"));
    let mut found = tokio::net::lookup_host(api_server).await.map_err(failed)?;
    let to = found
        .next()
        .ok_or_else(|| Error::Credentials(format!("{api_server} has no address")))?;
    mete_client::address::route_source(to).map_err(failed)
}

/// The client CA in `file`, or else the one that the API server publishes.
pub(crate) async fn client_authority(
    client: &Client,
    file: Option<&PathBuf>,
) -> Result<Vec<u8>, Error> {
    if let Some(file) = file {
        return read(file);
    }
    let (namespace, name, key) = CLIENT_CA;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let failed = |error: kube::Error| Error::Credentials(format!("{namespace}/{name}: {error}"));
    let map = maps.get(name).await.map_err(failed)?;
    let authority = map.data.and_then(|mut data| data.remove(key));
    let authority = authority.ok_or_else(|| {
        let text = "the API server publishes no client CA; set nodes.client_authority";
        Error::Credentials(text.to_owned())
    })?;
    Ok(authority.into_bytes())
}

/// A self-signed certificate. API servers verify it only if configured to.
fn self_signed(address: IpAddr) -> Result<(Vec<u8>, Vec<u8>), Error> {
    let generated = rcgen::generate_simple_self_signed([address.to_string()]);
    let generated = generated.map_err(|error| Error::Credentials(error.to_string()))?;
    let key = generated.signing_key.serialize_pem();
    Ok((generated.cert.pem().into_bytes(), key.into_bytes()))
}

impl Endpoint {
    /// Opens the port of one more node.
    ///
    /// # Errors
    /// No port is free.
    pub(crate) async fn open(&self) -> io::Result<TcpListener> {
        let last = match self.first_port {
            0 => 0,
            first => first.saturating_add(MAX_PORTS),
        };
        let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
        for port in self.first_port..=last {
            match TcpListener::bind((self.address, port)).await {
                Ok(listener) => return Ok(listener),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => last_error = error,
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }
}
