//! mete shares nodes with real kubelets.

mod bed;
mod install;
