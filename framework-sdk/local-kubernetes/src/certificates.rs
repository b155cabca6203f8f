//! Generates a throwaway CA and its certificates: for the API server, for its aggregation proxy,
//! and an administrator's that all other components use.

use std::net::IpAddr;
use std::path::Path;

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};

use super::write;

fn failed(error: &rcgen::Error) -> CliError {
    CliError::new(
        Code::Internal,
        format!("cannot create a certificate: {error}"),
    )
}

/// Writes them as `NAME.crt` and `NAME.key`: `ca`, `server`, `admin` and `proxy`. Service account
/// tokens use `accounts.key` and `accounts.pub`.
///
/// # Errors
/// A file cannot be written.
pub(super) fn make(directory: &Path, address: IpAddr) -> Outcome {
    let put = |name: &str, text: &str| write(&directory.join(name), text);
    // The API server verifies the client's certificate on every call. With a larger curve, that
    // takes a third of its CPU time.
    let key =
        || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|error| failed(&error));
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name.push(DnType::CommonName, "mete");
    let authority = CertifiedIssuer::self_signed(params, key()?);
    let authority = authority.map_err(|error| failed(&error))?;
    put("ca.crt", &authority.pem())?;
    put("ca.key", &authority.key().serialize_pem())?;
    let address = address.to_string();
    let server = [&address, "localhost", "10.96.0.1", "kubernetes.default.svc"];
    let server = server.map(str::to_owned).into();
    let issued = [
        ("server", server, ExtendedKeyUsagePurpose::ServerAuth),
        ("admin", Vec::new(), ExtendedKeyUsagePurpose::ClientAuth),
        ("proxy", Vec::new(), ExtendedKeyUsagePurpose::ClientAuth),
    ];
    for (name, names, usage) in issued {
        let params = CertificateParams::new(names);
        let mut params = params.map_err(|error| failed(&error))?;
        params.extended_key_usages = vec![usage];
        let subject = &mut params.distinguished_name;
        subject.push(DnType::CommonName, name);
        subject.push(DnType::OrganizationName, "system:masters");
        let subject_key = key()?;
        let signed = params.signed_by(&subject_key, &authority);
        let signed = signed.map_err(|error| failed(&error))?;
        put(&format!("{name}.crt"), &signed.pem())?;
        put(&format!("{name}.key"), &subject_key.serialize_pem())?;
    }
    let accounts = key()?;
    put("accounts.key", &accounts.serialize_pem())?;
    put("accounts.pub", &accounts.public_key_pem())
}
