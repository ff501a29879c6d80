mod liveness;
mod probation;
mod slow_leader;
mod status;
