"""The systems under comparison. Each module starts one system's servers and provides its client driver.

`system.py` defines the interface, and `all_systems.py` lists the systems.
"""
