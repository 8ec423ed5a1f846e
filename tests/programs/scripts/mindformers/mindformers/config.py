class Config(dict):
    __getattr__ = dict.get
    __setattr__ = dict.__setitem__

    def get_value(self, key):
        section, _, rest = key.partition(".")
        return (self.get(section) or Config()).get_value(rest) if rest else self.get(section)

    def set_value(self, key, value):
        section, _, rest = key.partition(".")
        if rest:
            self.setdefault(section, Config()).set_value(rest, value)
        else:
            self[section] = value
