//! Reports what became of every key.

use std::collections::BTreeMap;

use super::known;
use super::nodes::NodeLabels;
use super::setting::{Ledger, Outcome, Setting};
use super::site::Site;

const WIDTH: usize = 98;

/// What became of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The file, relative to `slurm.conf` if it is in that directory.
    pub file: String,
    /// Its line, from 1.
    pub line: usize,
    /// As the file spells it.
    pub key: String,
    /// Only if there is a reason and the key is known, since others may hold passwords.
    pub value: Option<String>,
    /// The worst of its outcomes.
    pub outcome: Outcome,
    /// Empty if it is carried over or irrelevant.
    pub reason: String,
}

impl Outcome {
    /// Its name in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Carried => "carried",
            Self::Irrelevant => "irrelevant",
            Self::NoEffect => "no_effect",
            Self::Approximated => "approximated",
            Self::NotCarried => "not_carried",
        }
    }
}

pub(super) fn findings(ledger: &Ledger) -> Vec<Finding> {
    ledger.settings.iter().map(|it| finding(it)).collect()
}

fn finding(setting: &Setting) -> Finding {
    let classified = || known::classify(setting).map(|it| (it.0, it.1.to_owned()));
    let known = setting.outcome().or_else(classified);
    let is_secret = setting.key.to_lowercase().ends_with("pass");
    let value = known.as_ref().filter(|it| !it.1.is_empty() && !is_secret);
    let value = value.map(|_| setting.value.clone());
    let (outcome, reason) = known.unwrap_or((Outcome::NotCarried, "unknown key".to_owned()));
    Finding {
        file: setting.file.to_string(),
        line: setting.line,
        key: setting.key.clone(),
        value,
        outcome,
        reason,
    }
}

pub(super) fn text(findings: &[Finding], remarks: &[String], labels: &[NodeLabels]) -> String {
    let with = |outcome| findings.iter().filter(move |it| it.outcome == outcome);
    let mut text = format!(
        "Imported from Slurm: {} of {} keys are carried over as they are.\n",
        with(Outcome::Carried).count(),
        findings.len()
    );
    for (outcome, title) in [
        (Outcome::NotCarried, "Not carried over"),
        (Outcome::Approximated, "Approximated"),
        (Outcome::NoEffect, "Without effect in Slurm"),
        (Outcome::Irrelevant, "Not about jobs, or switched off"),
    ] {
        let all: Vec<&Finding> = with(outcome).collect();
        if !all.is_empty() {
            text += &format!("\n{title} ({}):\n", all.len());
            text += &if outcome == Outcome::Irrelevant {
                names(&all)
            } else {
                list(&all)
            };
        }
    }
    if !labels.is_empty() {
        text += "\nGive these nodes' agents their labels, under [node] in agent.toml:\n";
        text.extend(labels.iter().map(label_line));
    }
    text.extend(remarks.iter().map(|it| format!("\n{}", wrap(it, "", ""))));
    text
}

/// The commands that open the roles, since a new secure cluster grants only `batch`.
pub(super) fn grants(site: &Site<'_>) -> String {
    let roles = site.quota.weights.keys().filter(|it| !it.contains('/'));
    let commands = roles.map(|it| format!("  mete access grant user --everyone --role {it}\n"));
    let commands: String = commands.collect();
    if commands.is_empty() {
        return commands;
    }
    let effect = if site.enforce.associations && site.has_accounts {
        "The policy's allow_users then decides who may submit to each:"
    } else {
        "Anyone may then submit to them, because the policy has no allow_users for roles:"
    };
    let text = format!("In a secure cluster, open the roles after applying the policy. {effect}");
    format!("\n{}{commands}", wrap(&text, "", ""))
}

/// The report as comments in TOML.
pub(super) fn comments(report: &str) -> String {
    let lines = report.lines().map(|line| {
        let line = format!("# {}", line.replace(char::is_control, " "));
        format!("{}\n", line.trim_end())
    });
    lines.collect()
}

fn names(findings: &[&Finding]) -> String {
    let names = findings
        .iter()
        .map(|it| (it.key.to_lowercase(), it.key.as_str()));
    let names: BTreeMap<String, &str> = names.collect();
    wrap(
        &names.into_values().collect::<Vec<_>>().join(", "),
        "  ",
        "  ",
    )
}

/// One entry for each key and reason in a file, with all its lines.
fn list(findings: &[&Finding]) -> String {
    let mut groups: Vec<Vec<&Finding>> = Vec::new();
    let mut indices = BTreeMap::new();
    for it in findings {
        let index = *indices
            .entry((&it.file, &it.key, &it.reason))
            .or_insert(groups.len());
        groups.resize_with(groups.len().max(index + 1), Vec::new);
        groups[index].push(it);
    }
    let entries = groups.iter().map(|group| {
        let Finding {
            file,
            key,
            value,
            reason,
            ..
        } = group[0];
        let lines: Vec<String> = group.iter().map(|it| it.line.to_string()).collect();
        let is_shown = |it: &&String| it.len() <= 60 && group.iter().all(|it| it.value == *value);
        let value = value
            .as_ref()
            .filter(is_shown)
            .map_or(String::new(), |it| format!("={it}"));
        wrap(
            &format!("{file}:{}: {key}{value}: {reason}", lines.join(", ")),
            "  ",
            "      ",
        )
    });
    entries.collect()
}

fn label_line(group: &NodeLabels) -> String {
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let labels = group.labels.iter().map(|(name, value)| {
        let is_bare = name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
        let name = if is_bare { name.clone() } else { quoted(name) };
        format!("{name} = {}", quoted(value))
    });
    let labels: Vec<String> = labels.collect();
    format!("  {}: labels = {{ {} }}\n", group.nodes, labels.join(", "))
}

fn wrap(text: &str, first: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < WIDTH => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(format!("{first}{word}")),
        }
    }
    lines.join("\n") + "\n"
}
