//! File and text helpers that the daemons and the command line share.
