//! Reads from a gang's pods how closely they must be placed.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::model::constraints::{NODE, Together};
use mete_sdk::model::{Span, Switches};
use mete_sdk::{Claim, Code};

use crate::error::Refusal;
use crate::pod::annotation;

const TOGETHER: &str = "mete/together";
const SWITCHES: &str = "mete/switches";
/// Kueue's annotations, which name a Node label, and whether each is a requirement.
const KUEUE: [(&str, bool); 2] = [
    ("kueue.x-k8s.io/podset-required-topology", true),
    ("kueue.x-k8s.io/podset-preferred-topology", false),
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::kubelet) struct Topology {
    together: Option<Together>,
    switches: Option<Switches>,
}

fn parse_switches(text: &str) -> Option<Switches> {
    let (max, wait) = text.split_once('@').unzip();
    let wait = wait.map_or(Ok(Switches::DEFAULT_WAIT), str::parse::<Span>);
    Switches::new(max.unwrap_or(text).trim().parse().ok()?, wait.ok()?)
}

impl Topology {
    pub(super) fn of(pod: &Pod) -> Result<Self, Refusal> {
        let invalid = |key: &str, why: &dyn std::fmt::Display| {
            Refusal::new(Code::Invalid, format!("annotation {key}: {why}"))
        };
        let together =
            annotation(pod, TOGETHER).map(|it| it.parse().map_err(|why| invalid(TOGETHER, &why)));
        let kueues = KUEUE.into_iter().find_map(|(key, required)| {
            let name = annotation(pod, key)?.rsplit('/').next()?;
            let label = if name == "hostname" { NODE } else { name }.to_owned();
            Some(Together { label, required })
        });
        let expected = || invalid(SWITCHES, &"expected COUNT or COUNT@SPAN, such as 1@30m");
        let switches = annotation(pod, SWITCHES).map(|it| parse_switches(it).ok_or_else(expected));
        Ok(Self {
            together: together.transpose()?.or(kueues),
            switches: switches.transpose()?,
        })
    }

    /// The agents' label whose value the members must share.
    pub(in crate::kubelet) fn required_label(&self) -> Option<&str> {
        self.together
            .as_ref()
            .filter(|it| it.required)
            .map(|it| &*it.label)
    }

    pub(super) fn constrain(&self, mut claim: Claim) -> Claim {
        if let Some(together) = &self.together {
            claim = claim.in_one(&together.to_string());
        }
        match self.switches {
            Some(switches) => claim.switches(switches.max, Duration::from(switches.wait)),
            None => claim,
        }
    }
}

/// An agent's value of a label, which for `node` is its name.
pub(in crate::kubelet) fn domain_of<'a>(
    agent: &'a mete_sdk::FreeAgent,
    label: &str,
) -> Option<&'a String> {
    (label == NODE)
        .then_some(&agent.node)
        .or_else(|| agent.labels.get(label))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reads_own_and_kueues_annotations() {
        let of = |key: &str, value: &str| {
            Topology::of(
                &serde_json::from_value(json!({ "metadata": { "annotations": { key: value } } }))
                    .expect("a pod"),
            )
        };
        assert_eq!(
            of(KUEUE[0].0, "topology.kubernetes.io/zone"),
            of(TOGETHER, "zone")
        );
        assert_eq!(
            of(KUEUE[1].0, "kubernetes.io/hostname"),
            of(TOGETHER, "node?")
        );
        assert_eq!(of(SWITCHES, "1"), of(SWITCHES, "1@5m"));
        assert!(of(TOGETHER, "zone").is_ok_and(|it| it.required_label() == Some("zone")));
        assert!(
            [of(TOGETHER, ""), of(SWITCHES, "0"), of(SWITCHES, "1@soon")]
                .iter()
                .all(Result::is_err)
        );
    }
}
