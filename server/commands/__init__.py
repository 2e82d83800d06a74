"""The commands of the command line, whose arguments `fedgen.server.cli` parses."""
