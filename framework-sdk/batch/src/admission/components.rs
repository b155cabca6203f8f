//! Admits a heterogeneous job: each component by itself, and then all of them together.

use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::RolePath;

use super::{Admission, set_names};
use crate::allocation::components::{self, ANY_PARTITION, Components};
use crate::allocation::layout::Basis;
use crate::allocation::request::Request;
use crate::refused::Refused;

impl Admission<'_> {
    pub(super) fn admit_components(&self, spec: &mut JobSpec) -> Result<Vec<String>, Refused> {
        components::check(spec)?;
        let (mut parts, mut notes) = (components::split(spec.clone()), Vec::new());
        for (offset, part) in parts.iter_mut().enumerate() {
            let mut own = self.admit(part)?;
            if let Some((first, _)) = part.partition.clone().split_once(',') {
                set_names(part, Some(first), None);
                part.partition_time_limits_ms.clear();
                part.partition_amounts.clear();
                own.push(format!("only one partition, '{first:.128}', is used"));
            }
            notes.extend(own.iter().map(|it| format!("component {offset}: {it}")));
        }
        *spec = components::join(parts.clone())?;
        let role = RolePath::new(&spec.role)
            .map_err(|fault| Refused::field("spec.role", fault.to_string()))?;
        let mut together = Components::new(Some(self.rules(spec, &role, ANY_PARTITION)));
        for part in &parts {
            let rules = self.rules(part, &role, &part.partition);
            if let Some(mut request) = Request::of(part)? {
                request.restrict(&rules);
                together.push(request, Some(rules));
            }
        }
        match together.plan(self.nodes, Basis::All) {
            Err(Some(violation)) => Err(violation.into()),
            Err(None) if !self.nodes.is_empty() => Err(Refused::field(
                "spec.components",
                "Requested node configuration is not available: the components need distinct \
                 nodes, in at most 8 different sizes",
            )),
            Ok(_) | Err(None) => Ok(notes),
        }
    }
}
