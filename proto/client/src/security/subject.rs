//! Identities in certificates, each a URI in the subject alternative name.
//!
//! The CA signs members: `mete:agent?name=n1`. A member signs its local users:
//! `mete:local?user=u1&group=ml`. The CA never signs a local user, so a verified chain of two
//! certificates that starts with one was signed by the second.

use std::ops::Range;

use form_urlencoded::Serializer;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::fingerprint;
use super::rights::{kind_named, kind_word};
use super::wire::{MemberKind, Subject};

/// A further URI of a local user inside a task. Older releases read only the first.
pub(super) const IN_TASK: &str = "mete:task";

pub(super) fn member_uri(kind: MemberKind, name: &str) -> String {
    let query = Serializer::new(String::new())
        .append_pair("name", name)
        .finish();
    format!("mete:{}?{query}", kind_word(kind))
}

pub(super) fn local_uri(local: &Subject) -> String {
    let query = Serializer::new(String::new())
        .append_pair("user", &local.user)
        .extend_pairs(local.groups.iter().map(|group| ("group", group)))
        .append_pair("run", &local.run)
        .extend_pairs(local.owns_master.then_some(("owns-master", "")))
        .finish();
    format!("mete:local?{query}")
}

fn parse(member: &str, local: Option<&str>) -> Option<Subject> {
    let (kind, query) = member.strip_prefix("mete:")?.split_once('?')?;
    let (_, name) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "name")?;
    let mut subject = Subject {
        kind: kind_named(kind)?.into(),
        name: name.into_owned(),
        ..Subject::default()
    };
    let Some(local) = local else {
        return Some(subject);
    };
    for (key, value) in form_urlencoded::parse(local.strip_prefix("mete:local?")?.as_bytes()) {
        match &*key {
            "user" => subject.user = value.into_owned(),
            "group" => subject.groups.push(value.into_owned()),
            "run" => subject.run = value.into_owned(),
            "owns-master" => subject.owns_master = true,
            _ => return None,
        }
    }
    // Without a user, the subject would be the member itself.
    (!subject.user.is_empty()).then_some(subject)
}

/// A chain's subject, and the Unix seconds in which all of it is valid. Signatures are not checked.
pub(super) fn read(chain: &[CertificateDer<'_>]) -> Option<(Subject, Range<u64>)> {
    let mut valid = 0..u64::MAX;
    let (mut uris, mut key) = (Vec::new(), String::new());
    let mut in_task = false;
    for der in chain {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let validity = certificate.validity();
        valid.start = valid
            .start
            .max(validity.not_before.timestamp().try_into().ok()?);
        valid.end = valid
            .end
            .min(validity.not_after.timestamp().try_into().ok()?);
        let names = certificate.subject_alternative_name().ok()??;
        let GeneralName::URI(uri) = names.value.general_names.first()? else {
            return None;
        };
        in_task |= names
            .value
            .general_names
            .iter()
            .any(|it| matches!(it, GeneralName::URI(IN_TASK)));
        uris.push((*uri).to_owned());
        key = fingerprint(&certificate.public_key().subject_public_key.data);
    }
    let subject = match uris.as_slice() {
        [member] => parse(member, None)?,
        [local, member] => parse(member, Some(local))?,
        _ => return None,
    };
    Some((
        Subject {
            key,
            in_task,
            ..subject
        },
        valid,
    ))
}

/// Whether the key in `issuer` signed `leaf`.
pub(super) fn is_signed_by(leaf: &CertificateDer<'_>, issuer: &CertificateDer<'_>) -> bool {
    let (Ok((_, leaf)), Ok((_, issuer))) = (
        X509Certificate::from_der(leaf),
        X509Certificate::from_der(issuer),
    ) else {
        return false;
    };
    let key: &[u8] = &issuer.public_key().subject_public_key.data;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key)
        .verify(leaf.tbs_certificate.as_ref(), &leaf.signature_value.data)
        .is_ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::pki::Authority;
    use super::*;

    const TEXT: &str = "([&=?%+#]|&user=root|&owns-master|.){1,6}";

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1_000))]

        #[test]
        fn no_name_changes_another_field(name in TEXT, user in TEXT, group in TEXT, run in TEXT) {
            let kind = MemberKind::Agent;
            let subject = Subject { kind: kind.into(), name, user, groups: vec![group], run, ..Subject::default() };
            let read = parse(&member_uri(kind, &subject.name), Some(&local_uri(&subject)));
            prop_assert_eq!(read, Some(subject));
        }

        #[test]
        fn a_host_cannot_sign_a_member(uri in "mete:(local|master)\\?(name=m|user=|kind=master|&|.){0,5}") {
            if let Some(read) = parse("mete:agent?name=n1", Some(&uri)) {
                prop_assert_eq!((read.kind(), read.name.as_str()), (MemberKind::Agent, "n1"));
                prop_assert!(!read.user.is_empty());
            }
        }

        #[test]
        fn damaged_certificate_cannot_change_kind(at: prop::sample::Index, byte: u8) {
            let bundle = Authority::generate()?.master_bundle()?;
            let mut der = super::super::tls::certificates(&bundle.certificate)?[0].to_vec();
            *at.get_mut(&mut der) = byte;
            prop_assert!(read(&[der.into()]).is_none_or(|(it, _)| it.kind() == MemberKind::Master));
        }
    }
}
