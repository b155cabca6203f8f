//! End-to-end tests: the built `mete` binary, as real processes.

#[expect(dead_code, reason = "the agent's own tests use the rest of it")]
#[path = "../../agent/tests/integration/scripted.rs"]
mod scripted;
mod support;

mod addresses;
mod backup;
mod cases;
mod chaos;
mod compatibility;
mod conformance;
mod containers;
mod crash_recovery;
mod dev_state;
mod devices;
mod disk_io;
mod durability;
mod every_command;
mod every_server;
mod examples;
mod failover;
mod first_steps;
mod gpu_access;
mod gpu_discovery;
mod gpu_requests;
mod history;
mod interface;
mod jobs;
mod kubelet;
mod kubernetes;
mod manual;
mod mpi;
mod old_kernels;
mod operations;
mod other_users;
mod partitions;
mod placement;
mod policy;
mod quota_scenarios;
mod quota_settings;
mod rebalance;
mod reference;
mod replay;
mod rolling_update;
mod scripts;
mod security;
mod settings;
mod stopping;
mod suspension;
mod task_access;
mod top;
mod topology;
mod vm;
mod wrong_input;
