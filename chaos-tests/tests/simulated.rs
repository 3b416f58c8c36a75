//! Histories of the simulator, and whether what judges them can be believed.

mod disk;
mod linearizability;
mod simulation;
mod specifications;
