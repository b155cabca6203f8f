//! Integration tests of the agent, with real processes, cgroups, plugins and containerd.

mod leader;
mod node;
mod scripted;
mod told;

mod containers;
mod devices;
mod discover;
mod runtime;
mod topology;
