//! Issues pod certificates: generates a key for each `podCertificate` projection, files a
//! PodCertificateRequest, and renews both at the time that the signer sets.
//!
//! Keys exist only in this process and in the pod's volume. A pod keeps its certificate until the
//! next one is issued.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Resource as _, ResourceExt as _};
use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use crate::pod::fields::{namespace_and_name, node_of};
use crate::pod::{Credential, algorithm_of, certificates_of};
use crate::shared::Shared;

/// Backoff after a signer has denied a request.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(300);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The state of one pod certificate across renewals.
#[derive(Clone, Default)]
struct Certificate {
    /// The current credential, and when to renew it.
    issued: Option<(Credential, Timestamp)>,
    /// The name and key of the pending request.
    pending: Option<(String, String)>,
    refused_at: Option<Instant>,
}

impl Certificate {
    fn is_due(&self, now: Timestamp) -> bool {
        let is_old = self.issued.as_ref().is_none_or(|(_, at)| *at <= now);
        let may_request = self
            .refused_at
            .is_none_or(|at| at.elapsed() > REFUSAL_BACKOFF);
        is_old && may_request && self.pending.is_none()
    }

    /// Applies the status of the pending request. The error is the signer's refusal.
    fn apply_status(&mut self, status: PodCertificateRequestStatus) -> Result<(), String> {
        let mut conditions = status.conditions.iter().flatten();
        if let Some(denial) = conditions.find(|it| matches!(&*it.type_, "Denied" | "Failed")) {
            (self.pending, self.refused_at) = (None, Some(Instant::now()));
            return Err(format!(
                "{}: {}: {}",
                denial.type_, denial.reason, denial.message
            ));
        }
        if let Some((chain, refresh)) = status.certificate_chain.zip(status.begin_refresh_at)
            && let Some((_, key)) = self.pending.take()
        {
            self.issued = Some((Credential { key, chain }, refresh.0));
        }
        Ok(())
    }
}

/// The certificates of all pods, by UID and position among the pod's projections.
#[derive(Default)]
pub(crate) struct Issuer(Mutex<BTreeMap<(String, usize), Certificate>>);

impl Issuer {
    /// Requests or renews a pod's certificates, and returns those that are issued. Errors become
    /// events of the pod.
    pub(crate) async fn issued(
        &self,
        shared: &Shared,
        pod: &Pod,
    ) -> Vec<(PodCertificateProjection, Credential)> {
        let mut all = Vec::new();
        for (index, projection) in certificates_of(pod).into_iter().enumerate() {
            let key = (pod.uid().unwrap_or_default(), index);
            let cached = self.0.lock().get(&key).cloned();
            let mut certificate = cached.unwrap_or_default();
            if let Err(why) = advance(shared, pod, projection, &mut certificate).await {
                let why = format!(
                    "cannot get a certificate from signer {}: {why}",
                    projection.signer_name
                );
                shared.publish_event(pod, ("FailedCertificate", &why), true);
            }
            all.extend(
                certificate
                    .issued
                    .clone()
                    .map(|(it, _)| (projection.clone(), it)),
            );
            self.0.lock().insert(key, certificate);
        }
        all
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.0.lock().retain(|(pod, _), _| pod != uid);
    }
}

async fn advance(
    shared: &Shared,
    pod: &Pod,
    projection: &PodCertificateProjection,
    certificate: &mut Certificate,
) -> Result<(), BoxError> {
    let requests: Api<PodCertificateRequest> =
        Api::namespaced(shared.client.clone(), namespace_and_name(pod).0);
    if let Some((name, _)) = &certificate.pending {
        match requests.get_opt(name).await? {
            Some(request) => certificate.apply_status(request.status.unwrap_or_default())?,
            // Kubernetes garbage-collects old requests, even unanswered ones.
            None => certificate.pending = None,
        }
    }
    if certificate.is_due(Timestamp::now()) {
        let key = KeyPair::generate_for(algorithm_of(&projection.key_type)?)?;
        let request = request(shared, pod, projection, &key).await?;
        let created = requests.create(&PostParams::default(), &request).await?;
        certificate.pending = Some((created.name_any(), key.serialize_pem()));
    }
    Ok(())
}

async fn request(
    shared: &Shared,
    pod: &Pod,
    projection: &PodCertificateProjection,
    key: &KeyPair,
) -> Result<PodCertificateRequest, BoxError> {
    let (namespace, name) = namespace_and_name(pod);
    let nodes: Api<Node> = Api::all(shared.client.clone());
    let node = nodes.get_metadata(node_of(pod).unwrap_or_default()).await?;
    let accounts: Api<ServiceAccount> = Api::namespaced(shared.client.clone(), namespace);
    let account = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.service_account_name.as_deref());
    let account = accounts.get_metadata(account.unwrap_or("default")).await?;
    // The CSR only proves possession of the key.
    let mut empty = CertificateParams::default();
    empty.distinguished_name = DistinguishedName::new();
    Ok(PodCertificateRequest {
        metadata: ObjectMeta {
            generate_name: Some("req-".to_owned()),
            owner_references: pod.owner_ref(&()).map(|owner| vec![owner]),
            ..ObjectMeta::default()
        },
        spec: PodCertificateRequestSpec {
            signer_name: projection.signer_name.clone(),
            max_expiration_seconds: projection.max_expiration_seconds,
            unverified_user_annotations: projection.user_annotations.clone(),
            pod_name: name.to_owned(),
            pod_uid: pod.uid().unwrap_or_default(),
            node_name: node.name_any(),
            node_uid: node.uid().unwrap_or_default(),
            service_account_name: account.name_any(),
            service_account_uid: account.uid().unwrap_or_default(),
            stub_pkc_s10_request: ByteString(empty.serialize_request(key)?.der().to_vec()),
        },
        status: None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn certificate_stays_until_renewed() {
        let (early, refresh) = ("2026-01-01T00:00:00Z", "2026-01-01T12:00:00Z");
        let is_due =
            |certificate: &Certificate, at: &str| certificate.is_due(at.parse().expect("a time"));
        let respond = |certificate: &mut Certificate, key: &str, status: Value| {
            certificate.pending = Some((String::new(), key.to_owned()));
            let result =
                certificate.apply_status(serde_json::from_value(status).expect("a status"));
            let (credential, _) = certificate.issued.clone().expect("a certificate");
            (result.is_ok(), credential.key + &credential.chain)
        };
        let issued = |chain| json!({ "certificateChain": chain, "beginRefreshAt": refresh });
        let mut certificate = Certificate::default();
        assert_eq!(
            respond(&mut certificate, "a", issued("1")),
            (true, "a1".into())
        );
        assert!(!is_due(&certificate, early) && is_due(&certificate, refresh));
        assert_eq!(
            respond(&mut certificate, "b", json!({})),
            (true, "a1".into())
        );
        assert!(!is_due(&certificate, refresh), "one request at a time");
        let denied = json!({ "conditions": [{ "type": "Denied", "lastTransitionTime": early }] });
        assert_eq!(respond(&mut certificate, "b", denied), (false, "a1".into()));
        assert!(!is_due(&certificate, refresh), "not at once");
        assert_eq!(
            respond(&mut certificate, "c", issued("2")),
            (true, "c2".into())
        );
    }
}
