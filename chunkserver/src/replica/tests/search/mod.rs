//! The model checker. It visits every state that a [`World`](super::world::World) can reach within a budget of requests
//! and faults, and checks the invariants in each.
//!
//! | module | purpose |
//! | --- | --- |
//! | `walk` | the search, and its counterexamples |
//! | `ordered` | histories with all faults at once, in which only one message is late |
//! | `scenario`, `interleaved` | histories with few faults, in which messages, records and disk writes take any order |
//! | `observer` | the invariants that depend on earlier steps of such a history |
//! | `failover`, `membership`, `quiescence`, `returns` | their scenarios |
//! | `planted` | deliberate bugs that the checks must find |

mod failover;
mod interleaved;
mod membership;
mod observer;
mod ordered;
mod planted;
mod quiescence;
mod returns;
mod scenario;
mod walk;

pub(super) use walk::hash_of;
