limiters: 5
defaults: x
