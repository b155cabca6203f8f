//! Configured device attributes, and the rules that assign device classes by attribute.

use std::fmt;
use std::str::FromStr;

use mete_model::constraints::{Predicate, Test};
use mete_model::text::{BadText, is_printable, is_word};
use mete_model::{ClassPath, Device, DeviceId};

use super::{Settings, of_plugin};

/// An attribute of one device, or of all of a plugin's resource. Written `GPU-7f3a=memory_gib:80`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    of: DeviceId,
    name: String,
    value: String,
}

impl FromStr for Attribute {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let bad = || {
            BadText::new(
                "attribute",
                text,
                "DEVICE=NAME:VALUE, such as GPU-7f3a=memory_gib:80",
            )
        };
        let (of, rest) = text.split_once('=').ok_or_else(bad)?;
        let is_good = |(name, value): &(&str, &str)| is_word(name, 63) && is_printable(value, 63);
        let (name, value) = rest.split_once(':').filter(is_good).ok_or_else(bad)?;
        Ok(Self {
            of: DeviceId::new(of)?,
            name: name.to_owned(),
            value: value.to_owned(),
        })
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}:{}", self.of, self.name, self.value)
    }
}

/// Moves the devices of a parent class that pass all tests into a subclass. Written
/// `gpu/large:memory_gib>=40 & model!=t4`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassRule {
    class: ClassPath,
    above: ClassPath,
    tests: Vec<Predicate>,
}

impl FromStr for ClassRule {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let bad = || {
            BadText::new(
                "class",
                text,
                "CLASS/NAME:TEST & TEST, such as gpu/large:memory_gib>=40",
            )
        };
        let (class, tests) = text.split_once(':').ok_or_else(bad)?;
        let (above, _) = class.rsplit_once('/').ok_or_else(bad)?;
        Ok(Self {
            class: ClassPath::new(class)?,
            above: ClassPath::new(above)?,
            tests: tests.split('&').map(str::parse).collect::<Result<_, _>>()?,
        })
    }
}

impl fmt::Display for ClassRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tests: Vec<String> = self.tests.iter().map(ToString::to_string).collect();
        write!(f, "{}:{}", self.class, tests.join(" & "))
    }
}

impl Settings {
    /// Validates the rules: none may move a device out of a class listed in `clean_up` or
    /// `end_with`, or compare an attribute that is not a number.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        let lists = [
            ("clean_up", self.clean_up.keys().cloned().collect()),
            ("end_with", self.end_with.clone()),
        ];
        self.rules
            .iter()
            .find_map(|rule| {
                lists.iter().find_map(|(name, list)| {
                    let is_covered = list.iter().any(|it| rule.class.is_within(it));
                    let left = list
                        .iter()
                        .find(|it| !is_covered && it.is_within(&rule.above))?;
                    Some(format!(
                        "the rule '{rule}' may move devices out of {left}; add {} to \
                         devices.{name} too",
                        rule.class
                    ))
                })
            })
            .or_else(|| self.no_number())
    }

    /// Describes an attribute that a rule compares numerically but that is not a number.
    fn no_number(&self) -> Option<String> {
        let tests = self.rules.iter().flat_map(|rule| &rule.tests);
        let compared = tests.filter(|it| matches!(it.test, Test::AtLeast(_) | Test::AtMost(_)));
        let is_bad = |it: &&Attribute| {
            it.value.parse::<i64>().is_err() && compared.clone().any(|test| test.label == it.name)
        };
        self.attributes
            .iter()
            .find(is_bad)
            .map(|it| format!("a class rule compares '{it}', but its value is not a whole number"))
    }

    /// The ids in attribute settings that can only refer to configured devices, not to plugins or
    /// discovered GPUs.
    pub fn described(&self) -> impl Iterator<Item = &DeviceId> {
        self.attributes
            .iter()
            .map(|it| &it.of)
            .filter(|it| !it.as_str().contains('/'))
            .filter(|it| self.gpus.is_off() || !super::gpu::is_full_uuid(it.as_str()))
    }

    /// Applies the configured attributes and the first matching class rule. A device's own
    /// attributes override its resource's.
    pub(super) fn describe(&self, device: &mut Device) {
        let resource = of_plugin(&device.id).map(|(resource, _)| resource);
        for of in resource.into_iter().chain([device.id.as_str()]) {
            let configured = self.attributes.iter().filter(|it| it.of.as_str() == of);
            device
                .attributes
                .extend(configured.map(|it| (it.name.clone(), it.value.clone())));
        }
        let passes = |rule: &&ClassRule| {
            device.class.is_within(&rule.above)
                && rule.tests.iter().all(|test| test.holds(&device.attributes))
        };
        if let Some(rule) = self.rules.iter().find(passes) {
            device.class = rule.class.clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_clean_up_and_comparisons() {
        let class = |text| ClassPath::new(text).expect("a class");
        let mut settings = Settings {
            rules: vec!["gpu/large:gib>=40".parse().expect("a rule")],
            clean_up: [(class("gpu/a100"), "wipe".into())].into(),
            ..Settings::default()
        };
        assert!(settings.fault().is_some_and(|it| it.contains("clean_up")));
        settings.clean_up.insert(class("gpu/large"), "wipe".into());
        assert_eq!(settings.fault(), None);
        settings
            .attributes
            .push("A=gib:80GiB".parse().expect("an attribute"));
        assert!(settings.fault().is_some_and(|it| it.contains("number")));
    }
}
