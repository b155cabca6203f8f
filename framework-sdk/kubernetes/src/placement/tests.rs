//! Tests the placement filters on a cluster of three mete nodes and one kubelet node.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use mete_sdk::model::{AgentId, Constraints};
use mete_sdk::{FreeAgent, Resources};

use super::{Cluster, Pace, Rules, anti_affinity_terms, constraints};
use crate::capacity::NodeCapacity;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const HOST: &str = "kubernetes.io/hostname";

fn yaml<T: serde::de::DeserializeOwned>(text: &str) -> Arc<T> {
    Arc::new(serde_saphyr::from_str(text).expect(text))
}

/// `a1` and `a2` are in zone a, and `b1` and the kubelet `k` in zone b. `a2` gets `spec`.
fn nodes(spec: &str) -> Vec<Arc<Node>> {
    let all = [
        ("a1", "mete/agent: x, zone: a, disk: ssd, rank: '3'", ""),
        ("a2", "mete/agent: x, zone: a, rank: '7'", spec),
        ("b1", "mete/agent: x, zone: b", ""),
        ("k", "zone: b", ""),
    ];
    let node = |(name, labels, spec)| {
        let dongles = u8::from(name == "b1");
        yaml(&format!(
            "{{metadata: {{name: {name}, labels: {{{HOST}: {name}, {labels}}}}}, spec: {{{spec}}},
             status: {{allocatable: {{a.com/dongle: '{dongles}'}}}}}}"
        ))
    };
    all.into_iter().map(node).collect()
}

/// A pod with the label `app: web`, or `app: db` in the namespace `data`.
fn pod(app: &str, spec: &str) -> Arc<Pod> {
    let namespace = if app == "db" { "data" } else { "shop" };
    let metadata = format!("{{namespace: {namespace}, labels: {{app: {app}}}}}");
    let containers = if spec.contains("containers") {
        ""
    } else {
        "containers: [],"
    };
    yaml(&format!(
        "{{metadata: {metadata}, spec: {{{containers} {spec}}}}}"
    ))
}

/// The eligible nodes of a web pod, given the `others`. A node holds three pods.
fn eligible(nodes: &[Arc<Node>], spec: &str, others: &[Arc<Pod>]) -> (String, Pace) {
    let own = pod("web", spec);
    let pods = [others, std::slice::from_ref(&own)].concat();
    let extended = spec
        .contains("dongle")
        .then(|| ("a.com/dongle".to_owned(), 1));
    let terms = anti_affinity_terms(&pods);
    let rules = Rules::of(&own, extended.into_iter().collect(), &terms, None);
    let tier = [("tier".to_owned(), "storage".to_owned())];
    let cluster = Cluster::new(nodes, &pods, [("data".to_owned(), tier.into())].into(), 3);
    let (names, pace) = cluster.eligible(&rules);
    (Vec::from_iter(names).join(" "), pace)
}

#[test]
fn node_selectors_and_affinity() {
    let terms = |terms: &str| {
        format!("affinity: {{nodeAffinity: {{{REQUIRED}: {{nodeSelectorTerms: [{terms}]}}}}}}")
    };
    let term = |test: &str| format!("{{matchExpressions: [{{{test}}}]}}");
    let no_disk = term("key: disk, operator: DoesNotExist");
    let low = term("key: rank, operator: Lt, values: ['5']");
    let named = "{matchFields: [{key: metadata.name, operator: In, values: [b1]}]}";
    for (spec, expected) in [
        (String::new(), "a1 a2 b1"),
        ("nodeSelector: {disk: ssd}".to_owned(), "a1"),
        ("nodeSelector: {pool: none}".to_owned(), ""),
        ("nodeName: b1, nodeSelector: {disk: ssd}".to_owned(), "b1"),
        (terms(&no_disk), "a2 b1"),
        (
            terms(&term("key: rank, operator: NotIn, values: ['3']")),
            "a2 b1",
        ),
        (terms(&term("key: rank, operator: Gt, values: ['5']")), "a2"),
        (terms(named), "b1"),
        (terms(&format!("{low}, {named}")), "a1 b1"),
        (terms("{}"), ""),
        (
            format!("nodeSelector: {{zone: a}}, {}", terms(&no_disk)),
            "a2",
        ),
    ] {
        assert_eq!(eligible(&nodes(""), &spec, &[]).0, expected, "{spec}");
    }
}

#[test]
fn taints_and_cordons_need_tolerations() {
    let tainted = "taints: [{key: gpu, value: only, effect: NoSchedule}]";
    for (node, toleration, is_eligible) in [
        (tainted, "key: other, operator: Exists", false),
        (tainted, "key: gpu, value: never", false),
        (tainted, "key: gpu, value: only, effect: NoExecute", false),
        (tainted, "key: gpu, value: only", true),
        (tainted, "operator: Exists", true),
        (
            "taints: [{key: a, effect: PreferNoSchedule}]",
            "key: b",
            true,
        ),
        ("unschedulable: true", "key: b", false),
        (
            "unschedulable: true",
            "key: node.kubernetes.io/unschedulable",
            true,
        ),
    ] {
        let spec = format!("tolerations: [{{{toleration}}}]");
        let found = eligible(&nodes(node), &spec, &[]).0;
        assert_eq!(found.contains("a2"), is_eligible, "{node}; {toleration}");
    }
}

#[test]
fn ports_counts_affinity_and_spread() {
    use Pace::{OneAtATime, OnePerNode, Unlimited};
    let term = |kind: &str, app: &str, key: &str, more: &str| {
        let term = format!("labelSelector: {{matchLabels: {{app: {app}}}}}, topologyKey: {key}");
        format!("affinity: {{{kind}: {{{REQUIRED}: [{{{term}{more}}}]}}}}")
    };
    let near = |app, key, more| term("podAffinity", app, key, more);
    let apart = |app, key, more| term("podAntiAffinity", app, key, more);
    let spread = |more: &str| {
        format!(
            "topologySpreadConstraints: [{{maxSkew: 1, topologyKey: zone{more},
             whenUnsatisfiable: DoNotSchedule, labelSelector: {{matchLabels: {{app: web}}}}}}]"
        )
    };
    let port = "containers: [{name: c, ports: [{containerPort: 1, hostPort: 80}]}]";
    let dongle = "containers: [{name: c, resources: {limits: {a.com/dongle: '1'}}}]";
    let on = |node: &str, app: &str, spec: &str| pod(app, &format!("nodeName: {node}, {spec}"));
    let (web, db) = (|node| on(node, "web", ""), |node| on(node, "db", ""));
    let storage = ", namespaceSelector: {matchLabels: {tier: storage}}";
    let hostile = on("a1", "db", &apart("web", "zone", ", namespaces: [shop]"));
    for (spec, others, expected) in [
        (
            port.to_owned(),
            vec![on("a1", "db", port)],
            ("a2 b1", OnePerNode),
        ),
        (String::new(), vec![db("a2"); 3], ("a1 b1", Unlimited)),
        (dongle.to_owned(), vec![], ("b1", OneAtATime)),
        (
            dongle.to_owned(),
            vec![on("b1", "db", dongle)],
            ("", OneAtATime),
        ),
        (near("db", "zone", ""), vec![db("k")], ("", Unlimited)),
        (
            near("db", "zone", storage),
            vec![db("k")],
            ("b1", Unlimited),
        ),
        (near("web", "disk", ""), vec![], ("a1", OneAtATime)),
        (
            near("web", "zone", ""),
            vec![web("a2")],
            ("a1 a2", Unlimited),
        ),
        (
            apart("web", HOST, ""),
            vec![web("a2")],
            ("a1 b1", OnePerNode),
        ),
        (
            apart("web", "zone", ""),
            vec![web("k")],
            ("a1 a2", OneAtATime),
        ),
        (String::new(), vec![hostile], ("b1", Unlimited)),
        (spread(""), vec![web("a1")], ("b1", OneAtATime)),
        (
            spread(""),
            vec![web("a1"), web("k")],
            ("a1 a2 b1", OneAtATime),
        ),
        (
            spread(", minDomains: 3"),
            vec![web("a1"), web("k")],
            ("", OneAtATime),
        ),
        (
            spread("") + ", nodeSelector: {zone: a}",
            vec![web("a1")],
            ("a1 a2", OneAtATime),
        ),
    ] {
        let (names, pace) = eligible(&nodes(""), &spec, &others);
        assert_eq!((names.as_str(), pace), expected, "{spec}");
    }
}

#[test]
fn constraints_admit_only_eligible_nodes() {
    let name = |index: usize| format!("worker-{index:04}.example.com");
    let node = |index: usize| {
        let agent = FreeAgent {
            agent: AgentId(Default::default()),
            node: name(index),
            node_address: String::new(),
            topology_epoch: 1,
            total: Resources::default(),
            free: Resources::default(),
            topology: None,
            devices: Vec::new(),
            labels: [("zone", (index % 3).to_string()), ("node", name(index))]
                .map(|(key, value)| (key.to_owned(), value))
                .into(),
        };
        let node = NodeCapacity {
            agent: Arc::new(agent),
            available: Resources::default(),
            offered: 0,
        };
        (name(index), node)
    };
    let nodes: HashMap<String, NodeCapacity> = (0..3000).map(node).collect();
    type IsEligible = fn(usize) -> bool;
    let cases: [(IsEligible, bool); 5] = [
        (|_| true, true),
        (|index| index < 5, true),
        (|index| index >= 5, true),
        (|index| index % 3 == 0 && index != 9, true),
        (|index| index % 2 == 0, false),
    ];
    for (case, (is_eligible, is_exact)) in cases.into_iter().enumerate() {
        let names: Vec<String> = (0..3000).filter(|it| is_eligible(*it)).map(name).collect();
        let eligible: BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let mut parsed = Constraints::default();
        for text in constraints(&nodes, &eligible).expect("some are eligible") {
            parsed.add(&text).expect("a constraint");
        }
        assert!(parsed.texts().map(|it| it.len()).sum::<usize>() < 16 << 10);
        let admitted = nodes.iter().filter(|it| parsed.admit(&it.1.agent.labels));
        let admitted: BTreeSet<&str> = admitted.map(|it| it.0.as_str()).collect();
        assert!(
            !admitted.is_empty() && admitted.is_subset(&eligible),
            "{case}"
        );
        assert_eq!(admitted == eligible, is_exact, "{case}");
    }
    assert_eq!(constraints(&nodes, &["kubelet"].into()), None);
}
