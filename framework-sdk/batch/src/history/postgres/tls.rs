//! Gives `sslmode` and the certificate files the meaning that they have in libpq:
//! <https://www.postgresql.org/docs/current/libpq-ssl.html#LIBPQ-SSL-PROTECTION>.

use std::sync::Arc;

use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

use super::Parameters;
use crate::history::Error;

/// The value of `sslrootcert` that stands for the system's CAs.
const SYSTEM: &str = "system";

pub(super) struct Tls {
    pub mode: SslMode,
    /// The only CAs that are trusted. Without any, the certificate is not checked.
    authorities: Option<String>,
    checks_name: bool,
    /// The files of the client's certificate and key.
    identity: Option<(String, String)>,
}

fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    all.map_err(|error| unusable(path, &error))
}

fn unusable(path: &str, error: &dyn std::fmt::Display) -> Error {
    Error::Settings(format!("cannot read {path}: {error}"))
}

impl Tls {
    /// Removes the parameters of TLS.
    pub(super) fn take(parameters: &mut Parameters) -> Result<Self, String> {
        let mut authorities = parameters.remove("sslrootcert");
        let is_system = authorities.as_deref() == Some(SYSTEM);
        let default = if is_system { "verify-full" } else { "prefer" };
        let name = parameters
            .remove("sslmode")
            .map_or(default.to_owned(), |it| it.to_ascii_lowercase());
        let mode = match name.as_str() {
            "disable" => SslMode::Disable,
            "allow" | "prefer" => SslMode::Prefer,
            "require" => SslMode::Require,
            "verify-ca" | "verify-full" => {
                authorities.get_or_insert_with(|| SYSTEM.to_owned());
                SslMode::Require
            }
            _ => {
                return Err(
                    "sslmode must be disable, allow, prefer, require, verify-ca or verify-full"
                        .to_owned(),
                );
            }
        };
        let identity = match (parameters.remove("sslcert"), parameters.remove("sslkey")) {
            (Some(_), None) | (None, Some(_)) => {
                return Err("sslcert and sslkey must be given together".to_owned());
            }
            (certificate, key) => certificate.zip(key),
        };
        Ok(Self {
            mode,
            // Anyone can get a certificate from a public CA, so only its name proves anything.
            checks_name: name == "verify-full" || authorities.as_deref() == Some(SYSTEM),
            authorities: authorities.filter(|_| mode != SslMode::Disable),
            identity,
        })
    }

    /// Reads the files.
    pub(super) fn connector(&self) -> Result<MakeRustlsConnect, Error> {
        let trusted = self.authorities.as_deref().map(|path| match path {
            SYSTEM => Ok(rustls_native_certs::load_native_certs().certs),
            path => certificates(path),
        });
        let roots = trusted.transpose()?.map(|trusted| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trusted);
            roots
        });
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange; the manual states that limit"
        )]
        let provider = Arc::new(crypto::ring::default_provider());
        let verifier = Verifier {
            roots,
            checks_name: self.checks_name,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| Error::Settings(error.to_string()))?;
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let Some((certificate, key_path)) = &self.identity else {
            return Ok(MakeRustlsConnect::new(builder.with_no_client_auth()));
        };
        let key =
            PrivateKeyDer::from_pem_file(key_path).map_err(|error| unusable(key_path, &error))?;
        let config = builder.with_client_auth_cert(certificates(certificate)?, key);
        config
            .map(MakeRustlsConnect::new)
            .map_err(|error| unusable(key_path, &error))
    }
}

/// rustls's own verifier always checks both the chain and the name.
#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.roots {
            let certificate = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
            if self.checks_name {
                verify_server_name(&certificate, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
