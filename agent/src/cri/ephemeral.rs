//! Applies changes to a live run: ephemeral containers (`kubectl debug`), new images and a new time
//! limit.

use mete_proto::convert::{At, Faults, read_group};
use mete_proto::internal::v1::{ContainerRun, ContainerStep};
use mete_proto::node::v1::SupplyRequest;

use super::api::{ContainerConfig, NamespaceMode};
use super::plan::ephemeral_step;
use super::run::Run;
use crate::runtime::RunName;

/// The run's spec with the framework's changes applied; `None` if nothing changed.
///
/// # Errors
/// An ephemeral container is invalid.
pub(super) fn changed(
    agent: &str,
    run: &RunName,
    spec: &ContainerRun,
    supplies: &SupplyRequest,
) -> Result<Option<ContainerRun>, String> {
    let mut now = spec.clone();
    if let Some(limit) = supplies.time_limit_ms {
        now.time_limit_ms = limit;
    }
    for step in now.init.iter_mut().chain(&mut now.containers) {
        if let Some(image) = supplies.images.get(&step.name).filter(|it| !it.is_empty()) {
            step.image.clone_from(image);
        }
    }
    let mut wire = spec.group.clone().unwrap_or_default();
    let known = wire.init.len();
    let mut targets = Vec::new();
    for requested in &supplies.guests {
        let container = requested.container.clone().unwrap_or_default();
        if spec.guests.iter().any(|step| step.name == container.name) {
            continue;
        }
        wire.init.push(container);
        targets.push(requested.beside.clone());
    }
    if !targets.is_empty() {
        let mut faults = Faults::new();
        let group = read_group(wire.clone(), At::root("guests"), &mut faults);
        let group = group.ok_or_else(|| faults.to_string())?;
        for (container, target) in group.init.iter().skip(known).zip(targets) {
            let exists = group.all().any(|other| other.name == target);
            if !target.is_empty() && !exists {
                return Err(format!("guests: target container {target} does not exist"));
            }
            let step = ephemeral_step(agent, (run, spec), &group, container)?;
            now.guests.push(ContainerStep {
                beside: target,
                ..step
            });
        }
        now.group = Some(wire);
    }
    Ok((now != *spec).then_some(now))
}

/// Joins the PID namespace of the target container, if there is one.
pub(super) fn join_pid_namespace(run: &Run, step: &ContainerStep, wanted: &mut ContainerConfig) {
    let Some(target) = run.state.id_of(&step.beside) else {
        return;
    };
    let linux = wanted.linux.get_or_insert_default();
    let security = linux.security_context.get_or_insert_default();
    let namespaces = security.namespace_options.get_or_insert_default();
    if namespaces.pid() == NamespaceMode::Container {
        namespaces.set_pid(NamespaceMode::Target);
        namespaces.target_id = target;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_proto::node::v1::Guest;
    use mete_proto::types::v1::{Container, ContainerGroup};

    fn container(name: &str) -> Container {
        Container {
            name: name.to_owned(),
            image: "example/image:1".to_owned(),
            ..Container::default()
        }
    }

    #[test]
    fn container_is_added_once() {
        let run = RunName::parse("run").expect("a name");
        let spec = ContainerRun {
            group: Some(ContainerGroup {
                containers: vec![container("main")],
                ..ContainerGroup::default()
            }),
            time_limit_ms: 5,
            ..ContainerRun::default()
        };
        let named = |name: &str, target: &str| SupplyRequest {
            guests: vec![Guest {
                container: Some(container(name)),
                beside: target.to_owned(),
            }],
            ..SupplyRequest::default()
        };
        let change = |spec: &ContainerRun, supplies| changed("agent", &run, spec, &supplies);
        let joined = change(&spec, named("look", "main")).expect("it may");
        let joined = joined.expect("it is new");
        assert_eq!(joined.guests.len(), 1);
        assert_eq!(change(&joined, named("look", "")), Ok(None));
        assert_eq!(change(&joined, SupplyRequest::default()), Ok(None));
        for (name, target) in [("main", ""), ("Look", ""), ("look", "nobody")] {
            assert!(change(&spec, named(name, target)).is_err(), "{name}");
        }
        let longer = SupplyRequest {
            time_limit_ms: Some(0),
            ..SupplyRequest::default()
        };
        let longer = change(&spec, longer).expect("it may").expect("it is new");
        assert_eq!(longer.time_limit_ms, 0);
    }
}
