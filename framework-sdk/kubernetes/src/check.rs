//! Implements `mete kube check`: verifies the Kubernetes version and the framework's RBAC
//! permissions.

use k8s_openapi::api::authorization::v1::SelfSubjectAccessReview;
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::json;

use crate::error::Error;
use crate::manifests::RIGHTS;

/// The oldest supported minor version of Kubernetes 1.
const MIN_MINOR_VERSION: u32 = 34;

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What was checked.
    pub what: String,
    /// The problem; `None` if the check passed.
    pub fault: Option<String>,
}

/// Asks the API server for its release and for each right that the framework needs.
///
/// # Errors
/// The API server does not answer.
pub async fn all(client: &Client) -> Result<Vec<Finding>, Error> {
    let failed = |error: kube::Error| Error::Credentials(error.to_string());
    let version = client.apiserver_version().await.map_err(failed)?;
    let minor: String = version
        .minor
        .chars()
        .take_while(char::is_ascii_digit)
        .collect();
    let is_known = minor
        .parse::<u32>()
        .is_ok_and(|minor| minor >= MIN_MINOR_VERSION);
    let mut findings = vec![Finding {
        what: format!("Kubernetes {}", version.git_version),
        fault: (!is_known).then(|| format!("1.{MIN_MINOR_VERSION} or later is needed")),
    }];
    let reviews: Api<SelfSubjectAccessReview> = Api::all(client.clone());
    for &(group, resource, verbs) in RIGHTS {
        let (name, part) = resource.split_once('/').unwrap_or((resource, ""));
        let mut refused = Vec::new();
        for verb in verbs {
            let review = json!({
                "apiVersion": "authorization.k8s.io/v1",
                "kind": "SelfSubjectAccessReview",
                "metadata": {},
                "spec": { "resourceAttributes": {
                    "group": group, "resource": name, "subresource": part, "verb": verb,
                }},
            });
            let review = serde_json::from_value(review);
            let review = review.map_err(|error| Error::Credentials(error.to_string()))?;
            let answer = reviews.create(&PostParams::default(), &review).await;
            if !answer.map_err(failed)?.status.is_some_and(|it| it.allowed) {
                refused.push(*verb);
            }
        }
        findings.push(Finding {
            what: format!("may {} {resource}", verbs.join(", ")),
            fault: (!refused.is_empty()).then(|| format!("not permitted: {}", refused.join(", "))),
        });
    }
    Ok(findings)
}
