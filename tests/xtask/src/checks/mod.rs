//! Static checks of the checkout.

pub(crate) mod clippy_config;
pub(crate) mod demo_build;
pub(crate) mod dependencies;
pub(crate) mod edges;
pub(crate) mod links;
mod module_cycles;
pub(crate) mod protobuf;
pub(crate) mod scripts;
pub(crate) mod shared_build;
pub(crate) mod test_names;
