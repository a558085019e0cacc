"""Work on the volumes of a node: tracking their copies, shipping files, and running jobs."""
