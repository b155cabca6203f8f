//! Issues X.509 certificates with P-256 keys: the CA's, members' and local users'.

use std::time::Duration;
use std::{fmt, io};

use prost::Message as _;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints, PublicKeyData, SanType, SignatureAlgorithm,
};

use super::rights::kind_word;
use super::rotation::{MAX_AUTHORITIES, RotationExt as _};
use super::wire::{Bundle, MemberKind, Rotation, RotationStage, Subject};
use super::{hex, now, subject, tls};

const AUTHORITY_LIFETIME: Duration = Duration::from_hours(50 * 365 * 24);
const MEMBER_LIFETIME: Duration = Duration::from_hours(30 * 24);
/// At its renewal, more than [`CLOCK_SKEW`] must remain, because the host may be behind.
const LOCAL_LIFETIME: Duration = Duration::from_hours(24);
/// Certificates are valid from this long before they are issued, since clocks differ. One that was
/// set to local time is off by up to 14 hours.
pub(super) const CLOCK_SKEW: Duration = Duration::from_hours(15);

const AUTHORITY_NAME: &str = "mete cluster";
const ISSUER_NAME: &str = "mete host";
const KEY_END: &str = "-----END PRIVATE KEY-----\n";
/// Starts the last line of a key file, if the CA was rotated.
const ROTATION_LINE: &str = "rotation: ";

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
    /// During a rotation, the keys of both CAs.
    key: String,
    rotation: Rotation,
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
        let params = authority_params();
        Ok(Self {
            certificate: params.self_signed(&key).map_err(io::Error::other)?.pem(),
            key: key.serialize_pem(),
            rotation: Rotation::default(),
        })
    }

    /// The CA in a master's bundle; `None` for any other.
    #[must_use]
    pub fn of(bundle: &Bundle) -> Option<Self> {
        (!bundle.authority_key.is_empty()).then(|| Self {
            certificate: bundle.authority.clone(),
            key: bundle.authority_key.clone(),
            rotation: bundle.rotation.clone().unwrap_or_default(),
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
        let (key, digits) = key.split_once(ROTATION_LINE).unwrap_or((key, ""));
        key_of(certificate, key)?;
        let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..digits.trim().len()).step_by(2).map(byte).collect();
        let rotation = bytes.and_then(|it| Rotation::decode(it.as_slice()).ok());
        Ok(Self {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            rotation: rotation.ok_or_else(|| io::Error::other("its last line is damaged"))?,
        })
    }

    /// The certificate followed by the key.
    #[must_use]
    pub fn to_pem(&self) -> String {
        let rotation = self
            .rotated()
            .map(|it| format!("{ROTATION_LINE}{}\n", hex(&it.encode_to_vec())));
        format!(
            "{}{}{}",
            self.certificate,
            self.key,
            rotation.unwrap_or_default()
        )
    }

    /// Its stage and its predecessors.
    #[must_use]
    pub fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    fn rotated(&self) -> Option<Rotation> {
        (self.rotation.generation > 0).then(|| self.rotation.clone())
    }

    /// Whether this PEM text is one of the cluster's CA certificates.
    #[must_use]
    pub fn includes(&self, certificate: &[u8]) -> bool {
        let mut all = self.rotation.authorities.iter().chain([&self.certificate]);
        all.any(|it| it.as_bytes() == certificate)
    }

    /// The first stage of a rotation to a new key. No rotation may be in progress.
    pub fn announce(&self, generation: u32, removed_masters: u64) -> io::Result<Self> {
        let next = Self::generate()?;
        let cross = sign(
            &authority_params(),
            &public_key(&next.key)?,
            AUTHORITY_NAME,
            self.signing_key()?,
        )?;
        let mut authorities = vec![next.certificate, self.certificate.clone()];
        authorities.extend(self.rotation.authorities.iter().skip(1).cloned());
        authorities.truncate(MAX_AUTHORITIES);
        let mut cross_certificates = self.rotation.cross_certificates.clone();
        cross_certificates.insert(0, cross);
        cross_certificates.truncate(MAX_AUTHORITIES - 1);
        let rotation = Rotation {
            generation,
            stage: RotationStage::Announced.into(),
            authorities,
            cross_certificates,
            removed_masters,
        };
        self.at_stage(rotation, &next.key)
    }

    /// The CA at another stage. It fails if that needs a key which is not in `more_keys` either.
    pub fn at_stage(&self, rotation: Rotation, more_keys: &str) -> io::Result<Self> {
        let keys = format!("{}{more_keys}", self.key);
        let key: io::Result<String> = rotation
            .trusted()
            .iter()
            .map(|it| key_of(it, &keys))
            .collect();
        let certificate = rotation
            .trusted()
            .last()
            .ok_or(io::ErrorKind::InvalidData)?
            .clone();
        Ok(Self {
            certificate,
            key: key?,
            rotation,
        })
    }

    fn signing_key(&self) -> io::Result<&str> {
        key_of(
            self.rotation.signer().unwrap_or(&self.certificate),
            &self.key,
        )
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
            rotation: self.rotated(),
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
        let key = self.signing_key()?;
        let sign = |params: &CertificateParams| sign(params, public_key, AUTHORITY_NAME, key);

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
            rotation: self.rotated(),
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
        rotation: host.rotation.clone(),
        certificate: sign(&params, &public_key(&key)?, ISSUER_NAME, &host.key)? + &host.issuer,
        key,
        ..Bundle::default()
    })
}

/// The one of `keys` that belongs to the certificate.
fn key_of<'a>(certificate: &str, keys: &'a str) -> io::Result<&'a str> {
    let found = keys
        .split_inclusive(KEY_END)
        .find(|key| tls::is_pair(certificate, key));
    found.ok_or_else(|| io::Error::other("the key does not belong to the certificate"))
}

/// The path length is open, because each rotation adds a certificate below an earlier CA.
fn authority_params() -> CertificateParams {
    let mut params = params(AUTHORITY_NAME, now(), AUTHORITY_LIFETIME);
    // It is never renewed, so it must be valid even if this clock is ahead.
    params.not_before = rcgen::date_time_ymd(2000, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.extended_key_usages.clear();
    params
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

    /// The CA before a rotation and at each of its stages.
    fn stages(old: Authority) -> io::Result<[Authority; 4]> {
        let announced = old.announce(old.rotation.generation + 1, 0)?;
        let signing = announced.at_stage(announced.rotation.advanced(), "")?;
        let new = signing.at_stage(signing.rotation.advanced(), "")?;
        Ok([old, announced, signing, new])
    }

    #[tokio::test]
    async fn adjacent_stages_connect() -> io::Result<()> {
        for pair in stages(Authority::generate()?)?.windows(2) {
            let restored = Authority::from_pem(&pair[1].to_pem())?;
            let (earlier, later) = (pair[0].master_bundle()?, restored.master_bundle()?);
            assert!(connects(&earlier, &later).await? && connects(&later, &earlier).await?);
        }
        Ok(())
    }

    #[tokio::test]
    async fn member_outlasts_rotations() -> io::Result<()> {
        let mut authority = Authority::generate()?;
        let host = agent(&authority)?;
        for _ in 1..MAX_AUTHORITIES {
            [_, _, _, authority] = stages(authority)?;
            assert!(connects(&host, &authority.master_bundle()?).await?);
        }
        Ok(())
    }

    #[tokio::test]
    async fn retired_key_is_refused() -> io::Result<()> {
        let [old, _, _, new] = stages(Authority::generate()?)?;
        let (removed, master, host) = (old.master_bundle()?, new.master_bundle()?, agent(&old)?);
        let user = Subject {
            user: "u1".to_owned(),
            ..Subject::default()
        };
        assert!(connects(&vouch(&host, &user)?, &master).await?);
        assert!(!connects(&vouch(&removed, &user)?, &master).await?);
        assert!(!connects(&removed, &master).await?);
        assert!(!connects(&agent(&new)?, &removed).await?);

        let mut local = params("local user", now(), LOCAL_LIFETIME);
        local.subject_alt_names = vec![uri(subject::local_uri(&user))?];
        let leaf = sign(&local, &public_key(&removed.key)?, AUTHORITY_NAME, &old.key)?;
        let not_from_host = Bundle {
            certificate: leaf + &host.issuer,
            ..removed
        };
        assert!(!connects(&not_from_host, &master).await?);
        Ok(())
    }

    #[tokio::test]
    async fn handshake_tolerates_time_zones() -> io::Result<()> {
        let (authority, key) = (Authority::generate()?, generate_key()?);
        let connector = tls::connector(&agent(&authority)?)?;
        let (zone, year) = (Duration::from_hours(14), Duration::from_hours(365 * 24));
        for (at, is_valid) in [
            (now() + zone, true),
            (now() + year, false),
            (now() - year, false),
        ] {
            let mut master = authority.certify(MemberKind::Master, "", &public_key(&key)?, at)?;
            master.key.clone_from(&key);
            let acceptor = tls::acceptor(&master)?;
            let (near, far) = tokio::io::duplex(1 << 16);
            let name = server_name(MemberKind::Master)
                .try_into()
                .map_err(io::Error::other)?;
            let (done, _server) = tokio::join!(connector.connect(name, near), acceptor.accept(far));
            match done.map_err(crate::AuthError::of_handshake) {
                Ok(_) => assert!(is_valid),
                Err(error) => assert!(!is_valid && error.to_string().contains("clock"), "{error}"),
            }
        }
        Ok(())
    }

    #[test]
    fn authority_is_backdated() {
        assert!(authority_params().not_before < rcgen::date_time_ymd(2020, 1, 1));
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
