//! Clusters that lost servers, disks or all their data, and the runbooks that bring them back.

mod node_runbooks;
mod restoring;
mod runbooks;
