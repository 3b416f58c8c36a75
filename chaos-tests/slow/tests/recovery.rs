//! Clusters that lost servers, disks or all their data, and the runbooks that bring them back.

mod restoring;
mod runbooks;
