//! One module for each scenario. Enrolment is part of [`super::agents::Fleet`], since all of them need it.

pub mod agent_renewal;
pub mod ban;
pub mod compromise;
pub mod console;
pub mod counts;
pub mod day;
pub mod delay;
pub mod growth;
pub mod half_load;
pub mod idle;
pub mod large_agent;
pub mod leader_failure;
pub mod new_entry;
pub mod overload;
pub mod quota;
pub mod reconnect;
pub mod renewal;
pub mod rotation;
pub mod scale_out;
pub mod shared_entries;
pub mod soak;
pub mod throughput;
pub mod window;
