//! Renders a pod certificate and its key as files of a projected volume.

use std::fmt;

use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use rcgen::SignatureAlgorithm;

use super::{Missing, Objects};

/// An issued certificate and its key, in PEM.
#[derive(Clone)]
pub struct Credential {
    /// The private key, PKCS #8.
    pub key: String,
    /// The certificate chain.
    pub chain: String,
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").finish_non_exhaustive()
    }
}

/// A pod's `podCertificate` projections.
pub(crate) fn certificates_of(pod: &Pod) -> Vec<&PodCertificateProjection> {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    let sources = volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref());
    let all = sources.flatten().flat_map(|source| &source.pod_certificate);
    all.collect()
}

/// The algorithm for a key type. The error lists the supported types.
pub(crate) fn algorithm_of(key_type: &str) -> Result<&'static SignatureAlgorithm, String> {
    match key_type {
        "ECDSAP256" => Ok(&rcgen::PKCS_ECDSA_P256_SHA256),
        "ECDSAP384" => Ok(&rcgen::PKCS_ECDSA_P384_SHA384),
        "ED25519" => Ok(&rcgen::PKCS_ED25519),
        other => Err(format!(
            "key type {other} is not supported; use ECDSAP256, ECDSAP384 or ED25519"
        )),
    }
}

/// The projection's paths and their contents.
pub(super) fn files<'a>(
    from: &'a PodCertificateProjection,
    objects: &Objects,
) -> Result<Vec<(&'a String, String)>, Missing> {
    let issued = objects.certificates.iter().find(|(of, _)| of == from);
    let absent = || Missing::new(format!("{} has issued no certificate", from.signer_name));
    let (_, Credential { key, chain }) = issued.ok_or_else(absent)?;
    let all = [
        (&from.credential_bundle_path, format!("{key}{chain}")),
        (&from.key_path, key.clone()),
        (&from.certificate_chain_path, chain.clone()),
    ];
    let all = all.into_iter();
    Ok(all
        .filter_map(|(path, text)| Some((path.as_ref()?, text)))
        .collect())
}
