"""The gateway's core: rows of the database as Docker's objects, and Docker's requests as Skep's."""
