//! mete shares nodes with real kubelets.

mod accounting;
mod bed;
mod cores;
mod devices;
mod drain;
mod gangs;
mod install;
mod outage;
mod placeholders;
mod priority;
mod sharing;
mod tickets;
mod workloads;
