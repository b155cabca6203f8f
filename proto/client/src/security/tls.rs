//! The rustls configurations: TLS 1.3, HTTP/2, and the cluster's CA as the only root.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::rotation::RotationExt as _;
use super::subject;
use super::wire::{Bundle, MemberKind};

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; the manual states that limit"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

pub(super) fn certificates(pem: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let all: Result<_, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.map_err(io::Error::other)
}

fn key(pem: &str) -> io::Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| io::Error::other("the private key is missing or damaged"))
}

fn roots(pem: &str) -> io::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    match roots.add_parsable_certificates(certificates(pem)?) {
        (1.., 0) => Ok(roots),
        _ => Err(io::Error::other("the CA certificate is missing or damaged")),
    }
}

pub(super) fn is_pair(certificate: &str, private_key: &str) -> bool {
    let pair = certificates(certificate).ok().zip(key(private_key).ok());
    pair.is_some_and(|(chain, key)| CertifiedKey::from_der(chain, key, &provider()).is_ok())
}

/// A client that presents the bundle's certificate, if it has one.
pub(super) fn connector(bundle: &Bundle) -> io::Result<TlsConnector> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots(&bundle.authority)?);
    let mut config = if bundle.certificate.is_empty() {
        builder.with_no_client_auth()
    } else {
        builder
            .with_client_auth_cert(certificates(&bundle.certificate)?, key(&bundle.key)?)
            .map_err(io::Error::other)?
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

pub(super) fn acceptor(bundle: &Bundle) -> io::Result<TlsAcceptor> {
    let rotation = bundle.rotation.clone().unwrap_or_default();
    let verifier = |authorities: &[String]| -> io::Result<Arc<dyn ClientCertVerifier>> {
        let roots = match authorities {
            [] => roots(&bundle.authority)?,
            all => roots(&all.concat())?,
        };
        WebPkiClientVerifier::builder_with_provider(roots.into(), provider())
            .build()
            .map_err(io::Error::other)
    };
    let verifier = AnyTime {
        trusted: verifier(rotation.trusted())?,
        with_retired: verifier(&rotation.authorities)?,
    };
    let chain = bundle.certificate.clone() + &rotation.chain();
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(certificates(&chain)?, key(&bundle.key)?)
        .map_err(io::Error::other)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config).into())
}

/// Verifies a chain as of the start of its validity, and admits clients without one. The guard
/// refuses both with a reason, except to renew and to join.
#[derive(Debug)]
struct AnyTime {
    trusted: Arc<dyn ClientCertVerifier>,
    with_retired: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for AnyTime {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trusted.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = [std::slice::from_ref(leaf), issuers].concat();
        let (client, valid) = subject::read(&chain).ok_or(CertificateError::BadEncoding)?;
        let start = UnixTime::since_unix_epoch(Duration::from_secs(valid.start));
        self.trusted
            .verify_client_cert(leaf, issuers, start)
            .or_else(|error| {
                // A retired CA proves nothing. But the guard also checks that a member's key is
                // enrolled, so it suffices that this key signed the handshake or the leaf.
                let is_member = client.kind() != MemberKind::Master
                    && issuers.iter().all(|it| subject::is_signed_by(leaf, it));
                if !is_member {
                    return Err(error);
                }
                self.with_retired.verify_client_cert(leaf, issuers, start)
            })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trusted
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trusted
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trusted.supported_verify_schemes()
    }
}
