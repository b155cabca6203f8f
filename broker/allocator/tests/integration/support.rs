//! Builders and proptest settings that all test modules share.

use std::collections::BTreeMap;

use mete_allocator::{AgentView, ClaimView, Dirty, FrameworkView, Limits, Round, View, allocate};
use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{ClaimTerms, MilliCpu, Resources, RolePath, Shape, Terms};
use proptest::prelude::ProptestConfig;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

pub(crate) fn cpu(amount: u64) -> Resources {
    Resources {
        cpu: MilliCpu(amount),
        ..Resources::default()
    }
}

pub(crate) fn cpu_shape(amount: u64) -> Shape {
    Shape {
        cpu: MilliCpu(amount),
        ..Shape::default()
    }
}

pub(crate) fn idle_agent(total: Resources) -> AgentView {
    AgentView {
        overhead: Charge::default(),
        free: total.clone(),
        total,
        schedulable: true,
        active: true,
    }
}

/// A connected framework with one role, which holds nothing.
pub(crate) fn framework_in(role: &RolePath) -> FrameworkView {
    FrameworkView {
        connected: true,
        plain_offers: false,
        roles: BTreeMap::from([(role.clone(), false)]),
        held: BTreeMap::new(),
        offered: Charge::default(),
        cap_halvings: 0,
        penalties: 0,
    }
}

pub(crate) fn claim_view(role: RolePath, shape: Shape, remaining: u32) -> ClaimView {
    ClaimView {
        role,
        shape,
        remaining,
        priority: 0,
        rank: Default::default(),
        submitted: 0,
        lasts: None,
        terms: Terms::default(),
    }
}

pub(crate) fn gang_of(min: u32) -> Terms {
    Terms::from(ClaimTerms {
        min,
        ..ClaimTerms::default()
    })
}

/// A quota with a CPU guarantee.
pub(crate) fn owning(amount: u64) -> RoleQuota {
    RoleQuota {
        guarantee: BTreeMap::from([(Kind::Cpu, amount)]),
        ..RoleQuota::default()
    }
}

/// A quota with a CPU limit.
pub(crate) fn limited(amount: u64) -> RoleQuota {
    RoleQuota {
        limit: BTreeMap::from([(Kind::Cpu, amount)]),
        ..RoleQuota::default()
    }
}

pub(crate) fn everything() -> Dirty {
    Dirty {
        all: true,
        ..Dirty::default()
    }
}

pub(crate) fn full_round(view: &View) -> Round {
    allocate(view, &everything(), Limits::NONE)
}

pub(crate) fn is_long() -> bool {
    std::env::var("METE_LONG").is_ok_and(|value| value != "0")
}

/// Failures are shrunk and printed, but not written to disk.
pub(crate) fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

/// A runner that must find an injected fault. Its seed is fixed, and it does not shrink.
pub(crate) fn fault_finder(count: u32) -> TestRunner {
    let config = ProptestConfig {
        max_shrink_iters: 0,
        ..cases(count)
    };
    TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha))
}
