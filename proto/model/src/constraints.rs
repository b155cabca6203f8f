//! Placement constraints of a claim: node and device selectors, taint tolerations, affinity
//! (`Together`) and topology spread.
//!
//! Each has one text form, shared by the command line, job files and JSON. Node constraints look
//! only at labels; the label `node` holds the node's name.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::device::{ClassPath, Device, DeviceShare, UNKNOWN_GPU, WHOLE};
use crate::quantity::Bytes;
use crate::resources::Resources;
use crate::shape::Shape;
use crate::text::{BadText, is_word};

/// The label that every node has: its name.
pub const NODE: &str = "node";

/// Prefix of node labels that are taints. Only tasks that tolerate a taint may use the node.
pub const TAINT: &str = "taint/";

/// The toleration that a claim needs for [pod-only](crate::DeviceId::is_pod_only) devices. `*` is not enough.
pub const POD_ONLY: &str = "pod-only-devices";

/// Maximum number of constraints in one claim, of all kinds together.
pub const MOST_CONSTRAINTS: usize = 64;

/// A condition on one label or attribute.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Test {
    /// The label exists, with any value.
    Exists,
    /// The label does not exist.
    Absent,
    /// The value is one of these.
    In(Vec<String>),
    /// The value is none of these, or the label does not exist.
    NotIn(Vec<String>),
    /// The value is an integer, at least this one.
    AtLeast(i64),
    /// The value is an integer, at most this one.
    AtMost(i64),
}

impl Test {
    /// Whether a value passes. `None` stands for a missing label.
    #[must_use]
    pub fn holds(&self, value: Option<&str>) -> bool {
        let number = || value.and_then(|value| value.trim().parse::<i64>().ok());
        let is_in = |values: &[String]| values.iter().any(|one| Some(one.as_str()) == value);
        match self {
            Self::Exists => value.is_some(),
            Self::Absent => value.is_none(),
            Self::In(values) => is_in(values),
            Self::NotIn(values) => !is_in(values),
            Self::AtLeast(min) => number().is_some_and(|number| number >= *min),
            Self::AtMost(max) => number().is_some_and(|number| number <= *max),
        }
    }
}

/// A test of one label. Written `gpu=a100`, `zone!=a|b`, `rack`, `!old`, `generation>=3`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Predicate {
    /// The label's name, or the attribute's.
    pub label: String,
    /// The condition on its value.
    pub test: Test,
}

impl Predicate {
    /// Whether it holds for these labels.
    #[must_use]
    pub fn holds(&self, labels: &BTreeMap<String, String>) -> bool {
        if self.has_alternatives() {
            return self.label.split('|').any(|it| labels.contains_key(it));
        }
        self.test.holds(labels.get(&self.label).map(String::as_str))
    }

    /// Whether it has the form `a|b`, for which any of several labels must exist.
    #[must_use]
    pub fn has_alternatives(&self) -> bool {
        self.test == Test::Exists && self.label.contains('|')
    }

    /// Parses a claim's condition on nodes. Unlike other conditions, it may have the form `a|b`.
    ///
    /// # Errors
    /// The text is no condition.
    pub fn of_claim(text: &str) -> Result<Self, BadText> {
        let labels: Vec<&str> = text.split('|').map(str::trim).collect();
        if !labels.iter().all(|it| is_name(it)) {
            return text.parse();
        }
        Ok(Self {
            label: labels.join("|"),
            test: Test::Exists,
        })
    }
}

const PREDICATE: &str = "NAME, !NAME, NAME=VALUE, NAME!=VALUE, NAME>=NUMBER, NAME<=NUMBER (also > \
                         and <); several values are joined by '|'";

/// Whether `text` is a valid name, which excludes the operator characters.
fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| !c.is_whitespace() && !c.is_control() && !"=!<>|,?".contains(c);
    !text.is_empty() && text.len() <= 253 && text.chars().all(is_allowed)
}

fn is_value(text: &str) -> bool {
    let is_allowed = |c: char| !c.is_control() && !"|,".contains(c);
    text.len() <= 253 && text.chars().all(is_allowed)
}

impl FromStr for Predicate {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let bad = || BadText::new("constraint", text, PREDICATE);
        let trimmed = text.trim();
        let at = trimmed.find(['=', '!', '<', '>']);
        let (label, test) = match at {
            None => (trimmed, Test::Exists),
            Some(0) => (trimmed.strip_prefix('!').ok_or_else(bad)?, Test::Absent),
            Some(at) => {
                let (label, rest) = trimmed.split_at(at);
                (label, parse_test(rest).ok_or_else(bad)?)
            }
        };
        let label = label.trim();
        if !is_name(label) {
            return Err(bad());
        }
        Ok(Self {
            label: label.to_owned(),
            test,
        })
    }
}

/// Parses an operator and its operand.
fn parse_test(text: &str) -> Option<Test> {
    let values = |text: &str| -> Option<Vec<String>> {
        let mut values: Vec<String> = text.split('|').map(|one| one.trim().to_owned()).collect();
        values.sort();
        values.dedup();
        values.iter().all(|one| is_value(one)).then_some(values)
    };
    let number = |text: &str| text.trim().parse::<i64>().ok();
    if let Some(rest) = text.strip_prefix("!=") {
        return values(rest).map(Test::NotIn);
    }
    if let Some(rest) = text.strip_prefix(">=") {
        return number(rest).map(Test::AtLeast);
    }
    if let Some(rest) = text.strip_prefix("<=") {
        return number(rest).map(Test::AtMost);
    }
    if let Some(rest) = text.strip_prefix('>') {
        return number(rest)?.checked_add(1).map(Test::AtLeast);
    }
    if let Some(rest) = text.strip_prefix('<') {
        return number(rest)?.checked_sub(1).map(Test::AtMost);
    }
    let rest = text.strip_prefix("==").or_else(|| text.strip_prefix('='))?;
    values(rest).map(Test::In)
}

impl fmt::Display for Predicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = &self.label;
        match &self.test {
            Test::Exists => f.write_str(label),
            Test::Absent => write!(f, "!{label}"),
            Test::In(values) => write!(f, "{label}={}", values.join("|")),
            Test::NotIn(values) => write!(f, "{label}!={}", values.join("|")),
            Test::AtLeast(min) => write!(f, "{label}>={min}"),
            Test::AtMost(max) => write!(f, "{label}<={max}"),
        }
    }
}

/// A test of each device that a task gets. Written `dev/gpu:memory_gib>=40`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DevicePredicate {
    /// The test applies only to devices of this class or a subclass.
    pub class: ClassPath,
    /// The test of the device's attributes.
    pub attribute: Predicate,
}

const MODEL: &str = "model";
const MEMORY_MIB: &str = "memory_mib";

impl DevicePredicate {
    /// Requires each GPU to be one of these models, which are separated by `,` or `|`.
    ///
    /// # Errors
    /// A model is empty or is not a single word.
    pub fn gpu_models(list: &str) -> Result<Self, BadText> {
        let models: Vec<&str> = list.split([',', '|']).map(str::trim).collect();
        if !models.iter().all(|model| is_word(model, 63)) {
            let rule = "short names separated by commas, such as v100,t4";
            return Err(BadText::new("list of GPU models", list, rule));
        }
        format!("dev/gpu:{MODEL}={}", models.join("|")).parse()
    }

    /// Requires each GPU to have at least this much memory.
    ///
    /// # Errors
    /// The size is less than 1 MiB.
    pub fn gpu_memory(min: Bytes) -> Result<Self, BadText> {
        if min.0 < 1 << 20 {
            let rule = "at least 1MiB, such as 40GB";
            return Err(BadText::new("GPU memory size", &min.to_string(), rule));
        }
        format!("dev/gpu:{MEMORY_MIB}>={}", min.0.div_ceil(1 << 20)).parse()
    }

    /// Whether it lists the models, products or Kubernetes resources that a task takes.
    fn names_gpus(&self) -> bool {
        let Predicate { label, test } = &self.attribute;
        matches!(test, Test::In(_)) && [MODEL, "product", "resource"].contains(&label.as_str())
    }

    /// Whether a device of the class passes. For devices that are configured by hand, the subclass
    /// also counts as the `model`, in any case. `memory_gib` and `memory_mib` stand in for each other.
    fn holds(&self, class: &ClassPath, attributes: &BTreeMap<String, String>) -> bool {
        let Predicate { label, test } = &self.attribute;
        let value = attributes.get(label).map(String::as_str);
        let is_one_of = |models: &[String]| {
            let mut names = value.into_iter().chain(class.as_str().split('/').nth(1));
            names.any(|name| models.iter().any(|model| model.eq_ignore_ascii_case(name)))
        };
        match (label.as_str(), test) {
            (MODEL, Test::In(models)) => is_one_of(models),
            (MODEL, Test::NotIn(models)) => !is_one_of(models),
            (MEMORY_MIB, Test::AtLeast(min)) if value.is_none() => {
                let gib = attributes
                    .get("memory_gib")
                    .and_then(|it| it.parse::<i64>().ok());
                gib.is_some_and(|gib| gib.saturating_mul(1024) >= *min)
            }
            ("memory_gib", _) if value.is_none() => {
                let mib = attributes
                    .get(MEMORY_MIB)
                    .and_then(|it| it.parse::<u64>().ok());
                // Cards report a little less than their nominal size.
                test.holds(mib.map(|mib| mib.div_ceil(1024).to_string()).as_deref())
            }
            _ => test.holds(value),
        }
    }
}

impl FromStr for DevicePredicate {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let rule = "dev/CLASS:TEST, for example dev/gpu:memory_gib>=40";
        let bad = || BadText::new("device constraint", text, rule);
        let rest = text.trim().strip_prefix("dev/").ok_or_else(bad)?;
        let (class, attribute) = rest.split_once(':').ok_or_else(bad)?;
        Ok(Self {
            class: ClassPath::new(class).map_err(|_| bad())?,
            attribute: attribute.parse().map_err(|_| bad())?,
        })
    }
}

impl fmt::Display for DevicePredicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dev/{}:{}", self.class, self.attribute)
    }
}

/// A taint that the tasks tolerate. Written `NAME`, `NAME=VALUE`, or `*` for all.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Toleration {
    /// What follows `taint/` in the node's label; `*` = every taint.
    pub taint: String,
    /// The tolerated value; `None` = any.
    pub value: Option<String>,
}

impl Toleration {
    /// Whether it covers a taint.
    #[must_use]
    pub fn covers(&self, taint: &str, value: &str) -> bool {
        (self.taint == "*" || self.taint == taint)
            && self.value.as_deref().is_none_or(|wanted| wanted == value)
    }
}

impl FromStr for Toleration {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let bad = || BadText::new("toleration", text, "NAME, NAME=VALUE, or * for every taint");
        let (taint, value) = match text.trim().split_once('=') {
            Some((taint, value)) => (taint, Some(value)),
            None => (text.trim(), None),
        };
        if !is_name(taint) || !value.is_none_or(is_value) {
            return Err(bad());
        }
        Ok(Self {
            taint: taint.to_owned(),
            value: value.map(str::to_owned),
        })
    }
}

impl fmt::Display for Toleration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{}={value}", self.taint),
            None => f.write_str(&self.taint),
        }
    }
}

/// Affinity: all tasks of the claim run on nodes that share one value of a label, such as `rack`.
/// Written `LABEL` if required and `LABEL?` if preferred.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Together {
    /// The label.
    pub label: String,
    /// If set, the tasks wait until they fit in one domain.
    pub required: bool,
}

impl FromStr for Together {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let (label, required) = match text.trim().strip_suffix('?') {
            Some(label) => (label, false),
            None => (text.trim(), true),
        };
        if !is_name(label) {
            let rule = "a node LABEL, or LABEL? if it is only preferred";
            return Err(BadText::new("place", text, rule));
        }
        let label = label.to_owned();
        Ok(Self { label, required })
    }
}

impl fmt::Display for Together {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.label, if self.required { "" } else { "?" })
    }
}

/// Topology spread: distributes a claim's tasks over the values of a label. Written `LABEL` or
/// `LABEL:MAX`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Spread {
    /// The label.
    pub label: String,
    /// Maximum tasks per value; 0 = spread as evenly as free capacity allows.
    pub most: u32,
}

impl FromStr for Spread {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let rule = "LABEL, or LABEL:MAX with MAX at least 1, for example node:1";
        let bad = || BadText::new("spread", text, rule);
        let (label, max) = match text.trim().rsplit_once(':') {
            Some((label, max)) => (label, max.parse().ok().filter(|max| *max > 0)),
            None => (text.trim(), Some(0)),
        };
        if !is_name(label) {
            return Err(bad());
        }
        Ok(Self {
            label: label.to_owned(),
            most: max.ok_or_else(bad)?,
        })
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.most {
            0 => f.write_str(&self.label),
            max => write!(f, "{}:{max}", self.label),
        }
    }
}

macro_rules! as_text {
    ($($name:ident)*) => {$(
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?
                    .parse()
                    .map_err(serde::de::Error::custom)
            }
        }
    )*};
}

as_text!(Predicate DevicePredicate Toleration Together Spread);

fn deserialize_nodes<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Vec<Predicate>, D::Error> {
    let read = |text: &String| Predicate::of_claim(text).map_err(serde::de::Error::custom);
    Vec::<String>::deserialize(from)?.iter().map(read).collect()
}

/// All placement constraints of a claim. Every one must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Constraints {
    /// Conditions on node labels.
    #[serde(deserialize_with = "deserialize_nodes")]
    pub nodes: Vec<Predicate>,
    /// Conditions on device attributes.
    pub devices: Vec<DevicePredicate>,
    /// Tolerated taints.
    pub tolerates: Vec<Toleration>,
    /// Affinity domains, narrowest first. The search stops at a required one.
    pub together: Vec<Together>,
    /// How the tasks are spread.
    pub spread: Option<Spread>,
}

impl Constraints {
    /// Whether there are no constraints.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How many constraints there are.
    #[must_use]
    pub fn len(&self) -> usize {
        [
            self.nodes.len(),
            self.devices.len(),
            self.tolerates.len(),
            self.together.len(),
            usize::from(self.spread.is_some()),
        ]
        .into_iter()
        .fold(0, usize::saturating_add)
    }

    /// Each constraint as text, prefixed with its kind. The demand hash covers these texts.
    pub fn texts(&self) -> impl Iterator<Item = String> + '_ {
        let nodes = self.nodes.iter().map(|one| format!("node {one}"));
        let devices = self.devices.iter().map(|one| format!("device {one}"));
        let tolerates = self.tolerates.iter().map(|one| format!("tolerate {one}"));
        let together = self.together.iter().map(|one| format!("same {one}"));
        let spread = self.spread.iter().map(|one| format!("spread {one}"));
        nodes
            .chain(devices)
            .chain(tolerates)
            .chain(together)
            .chain(spread)
    }

    /// Whether placement depends on where the claim's other tasks run.
    #[must_use]
    pub fn mind_others(&self) -> bool {
        !self.together.is_empty() || self.spread.is_some()
    }

    /// Parses and adds comma-separated node and device conditions, such as `gpu=a100,zone!=b`.
    ///
    /// # Errors
    /// A condition cannot be parsed.
    pub fn add(&mut self, text: &str) -> Result<(), BadText> {
        for one in text.split(',') {
            if one.trim().starts_with("dev/") {
                self.devices.push(one.parse()?);
            } else {
                self.nodes.push(Predicate::of_claim(one)?);
            }
        }
        Ok(())
    }

    /// Whether a node's labels satisfy the constraints. `labels` must hold its name under [`NODE`].
    #[must_use]
    pub fn admit(&self, labels: &BTreeMap<String, String>) -> bool {
        self.nodes.iter().all(|test| test.holds(labels)) && self.endures(labels)
    }

    /// Whether every taint of a node is tolerated.
    #[must_use]
    pub fn endures(&self, labels: &BTreeMap<String, String>) -> bool {
        let from_prefix = labels.range(TAINT.to_owned()..);
        let taints =
            from_prefix.map_while(|(name, value)| Some((name.strip_prefix(TAINT)?, value)));
        let mut taints = taints.map(|(taint, value)| {
            let mut tolerated = self.tolerates.iter();
            tolerated.any(|one| one.covers(taint, value))
        });
        taints.all(|tolerated| tolerated)
    }

    /// Whether every device satisfies the conditions on its class by its attributes alone.
    #[must_use]
    pub fn admit_all_devices(&self, devices: &[Device]) -> bool {
        self.devices.iter().all(|test| {
            let mut matching = devices.iter().filter(|it| it.class.is_within(&test.class));
            matching.all(|device| test.attribute.holds(&device.attributes))
        })
    }

    /// Free resources of a node with these `devices`, without those that a task of this shape may not get.
    #[must_use]
    pub fn suitable<'a>(
        &self,
        shape: &Shape,
        free: &'a Resources,
        devices: &[Device],
    ) -> Cow<'a, Resources> {
        let mut free = Cow::Borrowed(free);
        if self.may_exclude(shape, &free) {
            free.to_mut()
                .devices
                .retain(|share| self.admit_share(shape, share, devices));
        }
        free
    }

    /// The unhealthy `devices` that would serve a task of this shape once they work. A GPU of unknown
    /// model is taken for the wanted one.
    #[must_use]
    pub fn recoverable(&self, shape: &Shape, devices: &[Device]) -> Vec<DeviceShare> {
        let wanted = || shape.devices.iter().map(|it| &it.class);
        let unhealthy = devices.iter().filter(|it| !it.healthy);
        let shares = unhealthy.filter_map(|device| {
            let class = if device.class.as_str() == UNKNOWN_GPU {
                wanted().find(|it| it.is_gpu())?
            } else {
                let is_wanted = wanted().any(|it| device.class.is_within(it));
                let is_admitted = self.admit_device(&device.class, &device.attributes);
                (is_wanted && is_admitted).then_some(&device.class)?
            };
            Some(DeviceShare {
                id: device.id.clone(),
                class: class.clone(),
                milli: WHOLE,
            })
        });
        shares.filter(|it| self.is_open_to(shape, it)).collect()
    }

    /// Whether a task of this shape may be denied any of these devices.
    #[must_use]
    pub fn may_exclude(&self, shape: &Shape, resources: &Resources) -> bool {
        let mut shares = resources.devices.iter();
        !self.devices.is_empty() || shares.any(|it| !self.is_open_to(shape, it))
    }

    /// Whether a task has asked for a device that only goes to those that do: one that is only for pods,
    /// or a MIG instance. A program cannot use an instance together with other GPUs.
    #[must_use]
    pub fn is_open_to(&self, shape: &Shape, share: &DeviceShare) -> bool {
        if share.id.is_pod_only() {
            return self.tolerates.iter().any(|it| it.taint == POD_ONLY);
        }
        let wanted = shape.devices.iter().map(|it| &it.class);
        let narrowest = wanted.filter(|it| share.class.is_within(it)).max();
        narrowest.is_none_or(|it| it.as_str() != "gpu")
            || !share.is_mig_instance()
            || self.devices.iter().any(DevicePredicate::names_gpus)
    }

    /// Whether a task of this shape may get a share of one of a node's `devices`.
    #[must_use]
    pub fn admit_share(&self, shape: &Shape, share: &DeviceShare, devices: &[Device]) -> bool {
        if !self.is_open_to(shape, share) {
            return false;
        }
        self.devices.is_empty()
            || match devices.iter().find(|device| device.id == share.id) {
                Some(device) => self.admit_device(&device.class, &device.attributes),
                None => self.admit_device(&share.class, &BTreeMap::new()),
            }
    }

    /// Whether a device with this class and these attributes satisfies the constraints.
    #[must_use]
    pub fn admit_device(&self, class: &ClassPath, attributes: &BTreeMap<String, String>) -> bool {
        let mut matching = self
            .devices
            .iter()
            .filter(|one| class.is_within(&one.class));
        matching.all(|one| one.holds(class, attributes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn predicates_parse_print_and_match() {
        let node = labels(&[("zone", "b"), ("generation", "3"), ("node", "n1")]);
        let cases = [
            ("zone", "zone", true),
            ("!zone", "!zone", false),
            ("!rack", "!rack", true),
            ("zone = b", "zone=b", true),
            ("zone=c|b", "zone=b|c", true),
            ("zone!=a|c", "zone!=a|c", true),
            ("rack!=a", "rack!=a", true),
            ("generation>2", "generation>=3", true),
            ("generation<3", "generation<=2", false),
            ("zone>=1", "zone>=1", false),
            ("node=n1", "node=n1", true),
        ];
        for (text, written, holds) in cases {
            let read: Predicate = text.parse().expect(text);
            assert_eq!(read.to_string(), written);
            assert_eq!(read.holds(&node), holds, "{text}");
            assert_eq!(written.parse(), Ok(read));
        }
        for bad in ["", "=a", "a>b", "a b=c", "!", "a<=", "a=b,c"] {
            assert!(bad.parse::<Predicate>().is_err(), "{bad}");
        }
    }

    #[test]
    fn taints_need_a_toleration() {
        let tainted = labels(&[("taint/gpu", "only"), ("zone", "b")]);
        let tolerates = |texts: &[&str]| Constraints {
            tolerates: texts.iter().map(|one| one.parse().expect("good")).collect(),
            ..Constraints::default()
        };
        assert!(!tolerates(&[]).admit(&tainted));
        assert!(!tolerates(&["disk", "gpu=never"]).admit(&tainted));
        assert!(tolerates(&["gpu"]).admit(&tainted));
        assert!(tolerates(&["gpu=only"]).admit(&tainted));
        assert!(tolerates(&["*"]).admit(&tainted));
        assert!(tolerates(&[]).admit(&labels(&[("zone", "b")])));
    }

    #[test]
    fn device_predicate_ignores_other_classes() {
        let mut wants = Constraints::default();
        wants.add("zone=b, dev/gpu:memory_gib>=40").expect("good");
        assert_eq!((wants.nodes.len(), wants.devices.len()), (1, 1));
        let class = |text| ClassPath::new(text).expect("a class");
        let small = labels(&[("memory_gib", "16")]);
        assert!(!wants.admit_device(&class("gpu/t4"), &small));
        assert!(wants.admit_device(&class("nic"), &small));
        assert!(wants.add("dev/gpu").is_err());
    }

    #[test]
    fn spread_text_round_trips() {
        for text in ["node:1", "zone"] {
            assert_eq!(text.parse::<Spread>().expect(text).to_string(), text);
        }
        assert!("node:0".parse::<Spread>().is_err());
    }
}
