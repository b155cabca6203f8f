//! mete shares nodes with real kubelets.

mod accounting;
mod bed;
mod cores;
mod devices;
mod drain;
mod gangs;
mod install;
mod outage;
mod priority;
mod sharing;
