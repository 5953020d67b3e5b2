//! Nodes on unusual hosts: block devices, file systems and containers.
