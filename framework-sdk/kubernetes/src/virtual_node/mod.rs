//! Virtual nodes: the agents run the pods.

pub(crate) mod advertised;
pub(crate) mod certificates;
pub(crate) mod controller;
pub(crate) mod leases;
pub(crate) mod node_info;
pub(crate) mod node_object;
pub(crate) mod node_tasks;
pub(crate) mod nodes;
pub(crate) mod reboot;
pub(crate) mod resize;
pub(crate) mod secrets;
pub mod server;
pub(crate) mod status_writer;
