"""The host: an actor that supervises one rank process and monitors its node. It never imports MindSpore."""
