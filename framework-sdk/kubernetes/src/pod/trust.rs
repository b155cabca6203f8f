//! Renders a `clusterTrustBundle` projection as a PEM file.

use std::collections::BTreeSet;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use kube::core::{Selector, SelectorExt as _};

use super::Missing;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
const LINE: usize = 64;

/// Concatenates the selected bundles' certificates, without duplicates or comments.
///
/// # Errors
/// No bundle matches and the projection is not optional.
pub(super) fn anchors(
    projection: &ClusterTrustBundleProjection,
    all: &[ClusterTrustBundle],
) -> Result<String, Missing> {
    let selected: Vec<&ClusterTrustBundle> = match (&projection.name, &projection.signer_name) {
        (Some(name), _) => {
            let has_name =
                |bundle: &&ClusterTrustBundle| bundle.metadata.name.as_ref() == Some(name);
            all.iter().filter(has_name).collect()
        }
        (None, signer) => {
            // A missing selector matches nothing; an empty one matches everything.
            let selector = projection.label_selector.clone().map(Selector::try_from);
            let selector = selector.and_then(Result::ok);
            let is_match = |bundle: &&ClusterTrustBundle| {
                let labels = bundle.metadata.labels.clone().unwrap_or_default();
                let is_selected = selector.as_ref().is_some_and(|it| it.matches(&labels));
                is_selected && bundle.spec.signer_name == *signer
            };
            all.iter().filter(is_match).collect()
        }
    };
    if selected.is_empty() && projection.optional != Some(true) {
        let name = projection.name.as_ref().or(projection.signer_name.as_ref());
        let name = name.map_or("", String::as_str);
        return Err(Missing::new(format!(
            "no ClusterTrustBundle matches {name}"
        )));
    }
    let texts = selected
        .iter()
        .map(|bundle| bundle.spec.trust_bundle.as_str());
    let certificates: BTreeSet<String> = texts.flat_map(certificates).collect();
    Ok(certificates.iter().map(|one| to_pem(one)).collect())
}

/// The base64 body of each certificate in a PEM text.
fn certificates(text: &str) -> impl Iterator<Item = String> {
    let parts = text.split(BEGIN).skip(1);
    let bodies = parts.filter_map(|part| part.split_once(END).map(|(body, _)| body));
    bodies.map(|body| body.split_whitespace().collect())
}

fn to_pem(body: &str) -> String {
    let mut text = format!("{BEGIN}\n");
    for (index, letter) in body.chars().enumerate() {
        if index > 0 && index % LINE == 0 {
            text.push('\n');
        }
        text.push(letter);
    }
    text + "\n" + END + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bundle(name: &str, signer: &str, labels: &str, text: &str) -> ClusterTrustBundle {
        let text = format!("# a word\n{BEGIN}\n{text}\n{END}\n");
        serde_json::from_value(serde_json::json!({
            "metadata": { "name": name, "labels": { "in": labels } },
            "spec": { "signerName": signer, "trustBundle": text },
        }))
        .expect("a bundle")
    }

    #[test]
    fn selects_bundles_and_deduplicates() {
        let all = [
            bundle("a", "x/y", "use", "QUJD"),
            bundle("b", "x/y", "use", "QU\nJD"),
            bundle("c", "x/y", "store", "REVG"),
        ];
        let text = |projection: serde_json::Value| {
            let projection = serde_json::from_value(projection).expect("a projection");
            anchors(&projection, &all).map_err(|missing| missing.why)
        };
        let one = |text: &str| format!("{BEGIN}\n{text}\n{END}\n");
        assert_eq!(
            text(serde_json::json!({ "path": "f", "name": "c" })),
            Ok(one("REVG"))
        );
        let by = |selector: serde_json::Value, optional: bool| {
            text(serde_json::json!({
                "path": "f", "signerName": "x/y", "labelSelector": selector, "optional": optional,
            }))
        };
        let used = serde_json::json!({ "matchLabels": { "in": "use" } });
        assert_eq!(by(used, false), Ok(one("QUJD")));
        assert_eq!(
            by(serde_json::json!({}), false),
            Ok(one("QUJD") + &one("REVG"))
        );
        assert_eq!(by(serde_json::Value::Null, true), Ok(String::new()));
        assert!(by(serde_json::Value::Null, false).is_err());
    }
}
