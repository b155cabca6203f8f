//! Issues X.509 certificates with P-256 keys: the CA's, members' and local users'.

use std::time::Duration;
use std::{fmt, io};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints, PublicKeyData, SanType, SignatureAlgorithm,
};

use super::rights::kind_word;
use super::wire::{Bundle, MemberKind, Subject};
use super::{now, subject};

const AUTHORITY_LIFETIME: Duration = Duration::from_hours(50 * 365 * 24);
const MEMBER_LIFETIME: Duration = Duration::from_hours(30 * 24);
const LOCAL_LIFETIME: Duration = Duration::from_hours(12);
/// Certificates are valid from this long before they are issued, since clocks differ.
const CLOCK_SKEW: Duration = Duration::from_hours(1);

const AUTHORITY_NAME: &str = "mete cluster";
const ISSUER_NAME: &str = "mete host";

/// The DNS name in a server's certificate. Clients verify it instead of an address.
#[must_use]
pub fn server_name(kind: MemberKind) -> String {
    format!("{}.mete", kind_word(kind))
}

/// A new private key, as PEM.
pub fn generate_key() -> io::Result<String> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .map_err(io::Error::other)?
        .serialize_pem())
}

/// The public half of a private key.
pub fn public_key(key: &str) -> io::Result<Vec<u8>> {
    let key = KeyPair::from_pem(key).map_err(io::Error::other)?;
    Ok(key.public_key_raw().to_vec())
}

/// A cluster's certificate authority.
#[derive(Clone)]
pub struct Authority {
    certificate: String,
    key: String,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates a CA with a new key.
    pub fn generate() -> io::Result<Self> {
        let key =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)?;
        let mut params = params(AUTHORITY_NAME, now(), AUTHORITY_LIFETIME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.extended_key_usages.clear();
        Ok(Self {
            certificate: params.self_signed(&key).map_err(io::Error::other)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// The CA in a master's bundle; `None` for any other.
    #[must_use]
    pub fn of(bundle: &Bundle) -> Option<Self> {
        (!bundle.authority_key.is_empty()).then(|| Self {
            certificate: bundle.authority.clone(),
            key: bundle.authority_key.clone(),
        })
    }

    /// Reads the text of [`Self::to_pem`], and checks that the key belongs to the certificate.
    pub fn from_pem(text: &str) -> io::Result<Self> {
        let text: String = text
            .trim()
            .lines()
            .flat_map(|line| [line.trim(), "\n"])
            .collect();
        let at = text.find("-----BEGIN PRIVATE KEY-----");
        let at = at.ok_or_else(|| io::Error::other("expected a CA certificate and its key"))?;
        let (certificate, key) = text.split_at(at);
        super::tls::check_pair(certificate, key)?;
        Ok(Self {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        })
    }

    /// The certificate followed by the key.
    #[must_use]
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.certificate, self.key)
    }

    /// The certificate, as PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The certificate and the key, which is all that a master stores.
    #[must_use]
    pub fn bundle(&self) -> Bundle {
        Bundle {
            authority: self.certificate.clone(),
            authority_key: self.key.clone(),
            ..Bundle::default()
        }
    }

    /// A new key with a master's certificates.
    pub fn master_bundle(&self) -> io::Result<Bundle> {
        let key = generate_key()?;
        let bundle = self.certify(MemberKind::Master, "", &public_key(&key)?, now())?;
        Ok(Bundle { key, ..bundle })
    }

    /// Issues a member's certificates at the Unix time `at`.
    pub fn certify(
        &self,
        kind: MemberKind,
        name: &str,
        public_key: &[u8],
        at: Duration,
    ) -> io::Result<Bundle> {
        let uri = uri(subject::member_uri(kind, name))?;
        let sign = |params: &CertificateParams| sign(params, public_key, AUTHORITY_NAME, &self.key);

        let mut own = params(kind_word(kind), at, MEMBER_LIFETIME);
        let dns = server_name(kind).try_into().map_err(io::Error::other)?;
        own.subject_alt_names = vec![uri.clone(), SanType::DnsName(dns)];
        own.extended_key_usages.push(ServerAuth);

        // Its key usage and its name constraint each keep it from signing a server.
        let mut issuer = params(ISSUER_NAME, at, MEMBER_LIFETIME);
        issuer.subject_alt_names = vec![uri];
        issuer.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        issuer.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        issuer.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("invalid".to_owned())],
            excluded_subtrees: Vec::new(),
        });
        let is_host = matches!(
            kind,
            MemberKind::Master | MemberKind::Agent | MemberKind::Login
        );
        Ok(Bundle {
            authority: self.certificate.clone(),
            certificate: sign(&own)?,
            issuer: if is_host {
                sign(&issuer)?
            } else {
                String::new()
            },
            ..Bundle::default()
        })
    }
}

/// A new key with a certificate in which `host` vouches for the user in `local`.
pub fn vouch(host: &Bundle, local: &Subject) -> io::Result<Bundle> {
    let key = generate_key()?;
    let mut params = params("local user", now(), LOCAL_LIFETIME);
    params.subject_alt_names = vec![uri(subject::local_uri(local))?];
    if local.in_task {
        params
            .subject_alt_names
            .push(uri(subject::IN_TASK.to_owned())?);
    }
    Ok(Bundle {
        authority: host.authority.clone(),
        certificate: sign(&params, &public_key(&key)?, ISSUER_NAME, &host.key)? + &host.issuer,
        key,
        ..Bundle::default()
    })
}

fn uri(text: String) -> io::Result<SanType> {
    text.try_into().map(SanType::URI).map_err(io::Error::other)
}

/// The parameters of a client certificate.
fn params(name: &str, at: Duration, lifetime: Duration) -> CertificateParams {
    let at = rcgen::date_time_ymd(1970, 1, 1) + at;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (at - CLOCK_SKEW, at + lifetime);
    params.serial_number = Some(rand::random::<u64>().into());
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ClientAuth];
    params
}

fn sign(
    subject: &CertificateParams,
    public_key: &[u8],
    issuer: &str,
    key: &str,
) -> io::Result<String> {
    let key = KeyPair::from_pem(key).map_err(io::Error::other)?;
    let mut issuer = params(issuer, now(), Duration::ZERO);
    issuer.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let signed = subject.signed_by(&Point(public_key), &Issuer::new(issuer, key));
    Ok(signed.map_err(io::Error::other)?.pem())
}

struct Point<'a>(&'a [u8]);

impl PublicKeyData for Point<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

#[cfg(test)]
mod tests {
    use super::super::tls;
    use super::*;

    fn agent(authority: &Authority) -> io::Result<Bundle> {
        let key = generate_key()?;
        let bundle = authority.certify(MemberKind::Agent, "n1", &public_key(&key)?, now())?;
        Ok(Bundle { key, ..bundle })
    }

    /// Whether `client` takes `server` for a master, and `server` accepts `client`.
    async fn connects(client: &Bundle, server: &Bundle) -> io::Result<bool> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let name = server_name(MemberKind::Master)
            .try_into()
            .map_err(io::Error::other)?;
        let (connector, acceptor) = (tls::connector(client)?, tls::acceptor(server)?);
        Ok(tokio::try_join!(connector.connect(name, near), acceptor.accept(far)).is_ok())
    }

    #[tokio::test]
    async fn agent_cannot_forge_master() -> io::Result<()> {
        let authority = Authority::generate()?;
        let (master, agent) = (authority.master_bundle()?, agent(&authority)?);
        assert!(connects(&agent, &master).await?);
        assert!(!connects(&master, &agent).await?);

        let signed_by_agent = |names: Vec<SanType>| -> io::Result<Bundle> {
            let mut forged = params("master", now(), MEMBER_LIFETIME);
            forged.subject_alt_names = names;
            forged.extended_key_usages.push(ServerAuth);
            let leaf = sign(&forged, &public_key(&agent.key)?, ISSUER_NAME, &agent.key)?;
            Ok(Bundle {
                certificate: leaf + &agent.issuer,
                ..agent.clone()
            })
        };
        let dns = SanType::DnsName("master.mete".try_into().map_err(io::Error::other)?);
        assert!(!connects(&master, &signed_by_agent(vec![dns])?).await?);
        let as_master = uri(subject::member_uri(MemberKind::Master, ""))?;
        assert!(!connects(&signed_by_agent(vec![as_master])?, &master).await?);
        Ok(())
    }

    #[tokio::test]
    async fn user_requires_signing_host() -> io::Result<()> {
        let authority = Authority::generate()?;
        let (master, host) = (authority.master_bundle()?, agent(&authority)?);
        let user = Subject {
            user: "u1".to_owned(),
            ..Subject::default()
        };
        assert!(connects(&vouch(&host, &user)?, &master).await?);
        for issuer in [master.issuer.clone(), host.issuer.clone() + &master.issuer] {
            let swapped = Bundle {
                issuer,
                ..host.clone()
            };
            assert!(!connects(&vouch(&swapped, &user)?, &master).await?);
        }
        let foreign = Bundle {
            authority: master.authority.clone(),
            ..agent(&Authority::generate()?)?
        };
        assert!(!connects(&foreign, &master).await?);
        Ok(())
    }

    #[test]
    fn pem_requires_matching_key() -> io::Result<()> {
        let authority = Authority::generate()?;
        let text = authority.to_pem();
        assert_eq!(
            Authority::from_pem(&text.replace('\n', "\r\n"))?.to_pem(),
            text
        );
        assert!(Authority::from_pem(&(authority.certificate + &generate_key()?)).is_err());
        Ok(())
    }
}
