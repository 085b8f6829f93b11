//! Scenarios of whole groups, one per file, in one program (linking it once is what a test costs here).

mod bit_rot;
mod bootstrap;
mod clocks;
mod divergence;
mod failover;
mod feature_level;
mod fences;
mod hanging_disk;
mod health;
mod hooked_fs;
mod idle;
mod install_crash;
mod joining;
mod leader_restore;
mod load;
mod members;
mod power_cut;
mod pressure;
mod purge;
mod restart_in_place;
mod room;
mod single_node;
mod snapshot_faults;
mod snapshots;
mod storage_suite;
mod three_nodes;
