//! mete shares nodes with real kubelets.

mod accounting;
mod bed;
mod calendar;
mod conflicts;
mod cores;
mod demo;
mod devices;
mod drain;
mod gangs;
mod install;
mod jobs;
mod operators;
mod outage;
mod placeholders;
mod priority;
mod random;
mod sharing;
mod tickets;
mod workloads;
