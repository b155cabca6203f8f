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

type Fault = Box<dyn std::error::Error + Send + Sync>;

/// One certificate of a pod, from request to request.
#[derive(Clone, Default)]
struct Certificate {
    /// The current credential, and when to renew it.
    issued: Option<(Credential, Timestamp)>,
    /// The name and key of the pending request.
    asked: Option<(String, String)>,
    refused: Option<Instant>,
}

impl Certificate {
    fn is_due(&self, now: Timestamp) -> bool {
        let is_old = self.issued.as_ref().is_none_or(|(_, at)| *at <= now);
        let may_ask = self.refused.is_none_or(|at| at.elapsed() > REFUSAL_BACKOFF);
        is_old && may_ask && self.asked.is_none()
    }

    /// Applies the status of the pending request. The error is the signer's refusal.
    fn hear(&mut self, status: PodCertificateRequestStatus) -> Result<(), String> {
        let mut conditions = status.conditions.iter().flatten();
        if let Some(no) = conditions.find(|it| matches!(&*it.type_, "Denied" | "Failed")) {
            (self.asked, self.refused) = (None, Some(Instant::now()));
            return Err(format!("{}: {}: {}", no.type_, no.reason, no.message));
        }
        if let Some((chain, refresh)) = status.certificate_chain.zip(status.begin_refresh_at)
            && let Some((_, key)) = self.asked.take()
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
        for (index, wanted) in certificates_of(pod).into_iter().enumerate() {
            let key = (pod.uid().unwrap_or_default(), index);
            let known = self.0.lock().get(&key).cloned();
            let mut one = known.unwrap_or_default();
            if let Err(why) = advance(shared, pod, wanted, &mut one).await {
                let why = format!(
                    "cannot get a certificate from signer {}: {why}",
                    wanted.signer_name
                );
                shared.publish_event(pod, ("FailedCertificate", &why), true);
            }
            all.extend(one.issued.clone().map(|(it, _)| (wanted.clone(), it)));
            self.0.lock().insert(key, one);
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
    wanted: &PodCertificateProjection,
    one: &mut Certificate,
) -> Result<(), Fault> {
    let requests: Api<PodCertificateRequest> =
        Api::namespaced(shared.client.clone(), namespace_and_name(pod).0);
    if let Some((name, _)) = &one.asked {
        match requests.get_opt(name).await? {
            Some(request) => one.hear(request.status.unwrap_or_default())?,
            // Old requests are cleared away, answered or not.
            None => one.asked = None,
        }
    }
    if one.is_due(Timestamp::now()) {
        let key = KeyPair::generate_for(algorithm_of(&wanted.key_type)?)?;
        let request = request(shared, pod, wanted, &key).await?;
        let made = requests.create(&PostParams::default(), &request).await?;
        one.asked = Some((made.name_any(), key.serialize_pem()));
    }
    Ok(())
}

async fn request(
    shared: &Shared,
    pod: &Pod,
    wanted: &PodCertificateProjection,
    key: &KeyPair,
) -> Result<PodCertificateRequest, Fault> {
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
            signer_name: wanted.signer_name.clone(),
            max_expiration_seconds: wanted.max_expiration_seconds,
            unverified_user_annotations: wanted.user_annotations.clone(),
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
    fn a_pod_keeps_its_certificate_until_the_next_is_issued() {
        let (early, refresh) = ("2026-01-01T00:00:00Z", "2026-01-01T12:00:00Z");
        let is_due = |one: &Certificate, at: &str| one.is_due(at.parse().expect("a time"));
        let answer = |one: &mut Certificate, key: &str, status: Value| {
            one.asked = Some((String::new(), key.to_owned()));
            let heard = one.hear(serde_json::from_value(status).expect("a status"));
            let (has, _) = one.issued.clone().expect("a certificate");
            (heard.is_ok(), has.key + &has.chain)
        };
        let issued = |chain| json!({ "certificateChain": chain, "beginRefreshAt": refresh });
        let mut one = Certificate::default();
        assert_eq!(answer(&mut one, "a", issued("1")), (true, "a1".into()));
        assert!(!is_due(&one, early) && is_due(&one, refresh));
        assert_eq!(answer(&mut one, "b", json!({})), (true, "a1".into()));
        assert!(!is_due(&one, refresh), "one request at a time");
        let denied = json!({ "conditions": [{ "type": "Denied", "lastTransitionTime": early }] });
        assert_eq!(answer(&mut one, "b", denied), (false, "a1".into()));
        assert!(!is_due(&one, refresh), "not at once");
        assert_eq!(answer(&mut one, "c", issued("2")), (true, "c2".into()));
    }
}
