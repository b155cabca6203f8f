//! What must hold, each as a judge of what was seen from outside: none of them asks anything
//! itself.
//!
//! ```text
//! grants.rs     no core and no amount granted twice
//! phases.rs     a task's phases go forward only
//! elements.rs   every element ends exactly once, and ran exactly once
//! promises.rs   nothing acknowledged is lost
//! processes.rs  the processes there are, are those the interface knows, and the other way round
//! replicas.rs   masters at one revision have one state
//! twice.rs      what must not run twice does not
//! ```

pub(crate) mod elements;
pub(crate) mod grants;
pub(crate) mod phases;
pub(crate) mod processes;
pub(crate) mod promises;
pub(crate) mod replicas;
pub(crate) mod twice;
